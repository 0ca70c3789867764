"""Our contract and encodings, compared with Vyper, eth-account, eth-abi and rlp."""

import ast
import json
import subprocess
from collections.abc import Callable
from random import Random
from typing import Any

import pytest
from machines import Lan, Machine
from processes import REPOSITORY
from real.isolated import isolated, new_user, rpc, wait_for_port
from real.parts import ANVIL, ETHEREUM_TOOLS, need

from megalfs.forge.mango.core import rlp
from megalfs.forge.mango.core.ethereum import (
    EthereumTransaction,
    address_of,
    decode_string,
    encode_call,
    keccak256,
)
from megalfs.forge.mango.core.snapshots import encode_object

ORACLE = """
import sys, rlp, eth_abi
from eth_account import Account
from eth_utils import keccak
print([eval(line) for line in sys.stdin])
"""


def test_the_packaged_contract_matches_its_source() -> None:
    directory = REPOSITORY / "megalfs" / "forge" / "mango"
    command = [need(ETHEREUM_TOOLS) / "vyper", "--no-bytecode-metadata", "-f", "bytecode,abi", "mango.vy"]
    code, abi = subprocess.check_output(command, cwd=directory, text=True).splitlines()
    assert code == (directory / "mango.bin").read_text().strip()
    assert json.loads(abi) == json.loads((directory / "mango.abi.json").read_text())


def test_encodings_equal_those_of_the_usual_libraries() -> None:
    rng = Random(1)
    ours: dict[str, object] = {}
    for size in (0, 1, 1, 1, 31, 32, 33, 54, 55, 56, 134, 135, 136, 137, 255, 256, 272, 3000):
        content, secret, text = rng.randbytes(size), rng.randbytes(32), "".join(rng.choices("aü", k=size))
        ours[f"keccak({content})"] = keccak256(content)
        ours[f"rlp.encode([b'blob', b'{size}', {content}])"] = encode_object("blob", content)
        nested = [content, [[], [content]]]
        ours[f"rlp.encode({nested})"] = rlp.encode(nested)
        assert rlp.decode(rlp.encode(nested)) == nested
        ours[f"Account.from_key({secret}).address"] = address_of(secret)
        fields = {"nonce": size, "gas": rng.getrandbits(22), "to": address_of(secret) if size % 2 else ""}
        chain, price = rng.choice([1, 31337, 11155111]), rng.getrandbits(40)
        for tip, prices in (
            (None, {"gasPrice": price}),
            (size, {"maxFeePerGas": price, "maxPriorityFeePerGas": size}),
        ):
            made = EthereumTransaction(chain=chain, gas_price=price, tip=tip, calldata=content, **fields)
            given = fields | prices | {"chainId": chain, "data": content, "value": 0}
            ours[f"bytes(Account.sign_transaction({given}, {secret}).raw_transaction)"] = made.signed(secret)
        kinds, values = (
            ["(string,string,string)[]", "string", "uint256"],
            [[(text, "", "b")] * (size % 4), text, size],
        )
        ours[f"eth_abi.encode({kinds}, {values})"] = encode_call("f", *values)[4:]
        assert decode_string(encode_call("f", text)[4:]) == text
    python = need(ETHEREUM_TOOLS) / "python"
    theirs = subprocess.check_output([python, "-X", "utf8", "-c", ORACLE], input="\n".join(ours).encode())
    assert dict(zip(ours, ast.literal_eval(theirs.decode()), strict=True)) == ours


# What a push leaves on a chain (anvil), as a client sees it that has only the packaged ABI and eth-abi.


__all__ = ["isolated", "new_user"]

ABI = REPOSITORY / "megalfs" / "forge" / "mango" / "mango.abi.json"
CLIENT = """
import json, sys, urllib.request, eth_abi
from eth_utils import function_abi_to_4byte_selector, get_abi_input_types, get_abi_output_types

functions = {each["name"]: each for each in json.load(open(sys.argv[1])) if each["type"] == "function"}

def rpc(method, *params):
    body = json.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "params": params}).encode()
    request = urllib.request.Request("http://127.0.0.1:8545", body, {"Content-Type": "application/json"})
    return json.load(urllib.request.urlopen(request))["result"]

def message(name, *values):
    function = functions[name]
    data = function_abi_to_4byte_selector(function) + eth_abi.encode(get_abi_input_types(function), values)
    return {"to": sys.argv[2], "data": "0x" + data.hex()}

def call(name, *values):
    result = bytes.fromhex(rpc("eth_call", message(name, *values), "latest")[2:])
    return eth_abi.decode(get_abi_output_types(functions[name]), result)[0]

def send(name, *values):
    sent = rpc("eth_sendTransaction", message(name, *values) | {"from": call("owner")})
    while not rpc("eth_getTransactionReceipt", sent):
        pass

def last_push():
    (transaction,) = rpc("eth_getBlockByNumber", "latest", True)["transactions"]
    data, kinds = bytes.fromhex(transaction["input"][10:]), get_abi_input_types(functions["push"])
    assert eth_abi.encode(kinds, values := eth_abi.decode(kinds, data)) == data
    return values

print(json.dumps(eval(sys.argv[3])))
"""


@pytest.fixture(scope="module")
def server(isolated: Lan) -> Machine:
    machine = isolated["server"]
    machine.start(f"{need(ANVIL) / 'anvil'} --host 0.0.0.0 --silent --auto-impersonate")
    (machine.home / "client.py").write_text(CLIENT)
    wait_for_port(machine, 8545)
    return machine


@pytest.fixture
def ann(server: Machine, new_user: Callable[..., Machine]) -> Machine:
    """Has pushed `main` and `topic` of the repository `w` to a new contract, with megalfs as the storage."""
    user = new_user("ann", ethereum="http://server:8545", discover="false")
    rpc(server, 8545, "anvil_setBalance", user.ok("megalfs mango address").out.strip(), hex(10**18))
    user.ok(
        "git init -q w && cd w && git commit -qm first --allow-empty"
        " && git remote add origin $(megalfs mango new) && git push origin main main:topic"
    )
    return user


def test_the_chain_has_only_refs_and_snapshot_names(server: Machine, ann: Machine) -> None:
    url, head = ann.ok("cd w; git remote get-url origin; git rev-parse HEAD").out.split()

    def client(expression: str) -> Any:
        python = need(ETHEREUM_TOOLS) / "python"
        return json.loads(server.ok(f"{python} client.py {ABI} {url[8:]} '{expression}'").out)

    refs = {"HEAD": "ref: refs/heads/main", "refs/heads/main": head, "refs/heads/topic": head}
    read_refs = '{(name := call("refName", at)): call("getRef", name) for at in range(call("refCount"))}'
    read_snapshots = '[call("getSnapshot", at) for at in range(call("snapshotCount"))]'
    (changes, snapshot, count), *state = client(f"[last_push(), {read_refs}, {read_snapshots}]")
    assert (sorted(changes), count) == ([[name, "", value] for name, value in refs.items()], 0)
    assert state == [refs, [snapshot]]

    ann.ok("git -C w push origin :topic")
    del refs["refs/heads/topic"]
    _, left, snapshots = client(f'[send("addSnapshot", "added"), {read_refs}, {read_snapshots}]')
    assert (left, len(snapshots), snapshots[::2]) == (refs, 3, [snapshot, "added"])


def test_a_snapshot_must_match_its_storage_hash(ann: Machine) -> None:
    """A snapshot has no git hash, so nothing else would show the change."""
    (path,) = (each for each in (ann.home / ".megalfs/mango").iterdir() if b"/topic" in each.read_bytes())
    line = 'git ls-remote "$(git -C w remote get-url origin)?snapshot=0"'
    assert "refs/heads/topic" in ann.ok(line).out
    changed = path.with_name("changed")
    changed.write_bytes(path.read_bytes().replace(b"/topic", b"/other"))
    changed.replace(path)
    done = ann.run(line)
    assert (done.code != 0, done.out) == (True, "")
    assert f"cannot use snapshot 0 at {path.name} on megalfs" in done.err
