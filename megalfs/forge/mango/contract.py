"""The functions of mango.vy. Reading uses only those of the Mango specification, so it works with other contracts."""

from collections.abc import Mapping
from pathlib import Path

from msgspec import Struct

from megalfs.errors import NotFoundError, PolicyError
from megalfs.forge.mango.core.ethereum import decode_number, decode_string, encode_call, parse_address
from megalfs.forge.mango.core.snapshots import StorageName
from megalfs.forge.mango.ethereum_rpc import EthereumNode, RevertedError

# The limits of mango.vy.
PUSH_REFS_MAX = 32
REF_BYTES_MAX = 200
REFS_MAX = 4096


class ContractState(Struct, frozen=True):
    """A contract at one block. Its writers chose `refs`, which are not checked yet."""

    refs: Mapping[str, str]
    snapshot_count: int


class MangoContract:
    """One repository's contract. The methods that write return the gas used, and raise as `EthereumNode.transact`."""

    def __init__(self, node: EthereumNode, address: str) -> None:
        self._node, self.address = node, address

    @staticmethod
    def deploy(node: EthereumNode, secret: bytes) -> tuple[str, int]:
        """Creates a contract. Returns its address and the gas used."""
        code = Path(__file__).with_name("mango.bin").read_text(encoding="ascii")
        receipt = node.transact(secret, "", bytes.fromhex(code.removeprefix("0x")))
        return parse_address(receipt.contract_address or ""), receipt.gas

    def state(self) -> ContractState:
        """Reads all refs at the newest block. Raises NotFoundError if the address has no such contract."""
        height = self._node.height()

        def read(calls: list[bytes]) -> list[bytes]:
            return self._node.read(self.address, calls, height)

        try:
            counts = read([encode_call("refCount()"), encode_call("snapshotCount()")])
        except RevertedError:
            counts = []
        if not any(counts):
            raise NotFoundError(
                f"{self._node.name} has no mango contract at {self.address}",
                hint="check the address, and that the node is on the contract's chain",
            )
        ref_count, snapshot_count = map(decode_number, counts)
        if ref_count > REFS_MAX:
            raise PolicyError(f"the contract has {ref_count} refs; the limit is {REFS_MAX}")
        names = [*map(decode_string, read([encode_call("refName(uint256)", at) for at in range(ref_count)]))]
        values = map(decode_string, read([encode_call("getRef(string)", name) for name in names]))
        return ContractState(dict(zip(names, values, strict=True)), snapshot_count)

    def snapshot(self, index: int) -> StorageName:
        """Where a snapshot is stored."""
        (result,) = self._node.read(self.address, [encode_call("getSnapshot(uint256)", index)])
        return StorageName.parse(decode_string(result))

    def is_writer(self, account: str) -> bool:
        """Whether an address may push."""
        try:
            (result,) = self._node.read(self.address, [encode_call("writers(address)", int(account, 16))])
        except RevertedError as error:
            raise PolicyError("megalfs pushes only to contracts that `megalfs mango new` made") from error
        return bool(decode_number(result))

    def grant(self, secret: bytes, account: str, *, may_write: bool) -> int:
        """Adds or removes a writer."""
        self.state()  # a transaction to an address without a contract would succeed
        call = encode_call("grant(address,bool)", int(account, 16), may_write)
        return self._node.transact(secret, self.address, call).gas

    def push(self, secret: bytes, base: ContractState, refs: Mapping[str, str], snapshot: StorageName) -> int:
        """Sets refs and adds a snapshot, if the contract still matches `base`. An empty value deletes a ref."""
        changes = [(name, base.refs.get(name, ""), value) for name, value in refs.items()]
        signature = "push((string,string,string)[],string,uint256)"
        call = encode_call(signature, changes, str(snapshot), base.snapshot_count)
        return self._node.transact(secret, self.address, call).gas
