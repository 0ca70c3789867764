"""The rules of names on Bitcoin at their limits, on a chain in memory. tests/real has a real chain."""

import hashlib
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

from megalfs.engine.net.web.json_rpc import RpcError
from megalfs.engine.store.root import Root
from megalfs.errors import PolicyError, TemporaryError, UsageError
from megalfs.forge.bitcoin.chain import NameChain
from megalfs.forge.bitcoin.client import ChainInfo
from megalfs.forge.bitcoin.core import BitcoinBlock, NameRequest, may_have_texts, text_of
from megalfs.forge.bitcoin.registrar import Registrar
from megalfs.forge.bitcoin.registry_table import RegistryTable

ANN, EVE = (NameRequest("megalfs", "cjb", digit * 40, "s" * 11) for digit in "ae")


@pytest.fixture
def table(tmp_path: Path) -> Iterator[RegistryTable]:
    with closing(RegistryTable(tmp_path / "registry.sqlite")) as opened:
        yield opened


def apply(table: RegistryTable, blocks: dict[int, list[str]]) -> str:
    """Returns the first digit of the owner's key."""
    for height, texts in blocks.items():
        table.append(table.tip(), [BitcoinBlock(height, str(height), "", texts)])
    owner = table.find("megalfs", "cjb")
    return owner.key_hash[0] if owner else ""


@pytest.mark.parametrize(
    ("blocks", "owner"),
    [
        ({9: [ANN.reveal]}, ""),
        ({0: [ANN.reservation], 5: [ANN.reveal]}, ""),
        ({0: [ANN.reservation], 6: [EVE.reveal, ANN.reveal]}, "a"),
        ({0: [ANN.reservation], 1000: [ANN.reveal]}, "a"),
        ({0: [ANN.reservation], 1001: [ANN.reveal]}, ""),
        ({0: [ANN.reservation], 5: [ANN.reservation], 6: [ANN.reveal]}, "a"),
        ({0: [ANN.reservation], 2000: [ANN.reservation], 2006: [ANN.reveal]}, ""),
        ({0: [EVE.reservation], 1: [ANN.reservation], 7: [ANN.reveal, EVE.reveal]}, "a"),
    ],
)
def test_the_first_valid_reveal_wins(table: RegistryTable, blocks: dict[int, list[str]], owner: str) -> None:
    assert apply(table, blocks) == owner


def test_writer_and_reader_refuse_81_bytes(table: RegistryTable) -> None:
    for service in ("seven77", "eight888"):
        text = f"{service}!{'n' * 18}!{ANN.key_hash}!{ANN.salt}"
        reservation = f"@{service}#{hashlib.sha256(text.encode()).hexdigest()[:40]}"
        apply(table, {10 * len(service): [reservation], 10 * len(service) + 6: [f"@{text}"]})
        assert (table.find(service, "n" * 18) is not None) == (len(text) + 1 == 80) == (service == "seven77")
    with pytest.raises(UsageError):
        NameRequest("eight888", "n" * 18, ANN.key_hash, ANN.salt)


def test_scripts() -> None:
    assert text_of(b"\x6a\x4b" + b"a" * 75) == "a" * 75
    assert text_of(b"\x6a\x4c\x50" + b"a" * 80) == "a" * 80
    for script in (b"", b"\x6a", b"\x6a\x02a", b"\x6a\x01ab", b"\x51\x01a", b"\x6a\x4c\x01a", b"\x6a" * 999):
        assert text_of(script) == ""
    assert not may_have_texts(bytes(range(256)))


def test_a_change_of_an_outdated_tip_is_ignored(table: RegistryTable) -> None:
    apply(table, {0: [ANN.reservation], 5: []})
    table.append((0, "0"), [BitcoinBlock(6, "6", "0", [ANN.reveal])])
    table.undo((5, "another"))
    assert (table.tip(), apply(table, {})) == ((5, "5"), "")


def test_undoing_past_the_kept_hashes_empties_the_table(table: RegistryTable) -> None:
    assert apply(table, {0: [ANN.reservation], 6: [ANN.reveal], 1006: []}) == "a"
    table.undo((1006, "1006"))
    assert (table.tip(), table.reserved_at(ANN.reservation), apply(table, {})) == (None, None, "")


class Wallet:
    """As `BitcoinNode`. Each signature makes another transaction."""

    def __init__(self) -> None:
        self.fee, self.signed = 50_000, 0
        self.sent: list[str] = []
        self.failure: Exception | None = None

    def sign_text(self, text: str) -> tuple[str, int]:
        self.signed += 1
        return f"{self.signed} {text}", self.fee

    def send(self, transaction: str) -> None:
        self.sent.append(transaction)
        if self.failure:
            raise self.failure


def test_fees_lost_answers_and_expiry(table: RegistryTable, tmp_path: Path) -> None:
    wallet, root = Wallet(), Root.open(tmp_path / "root", create=True)

    def register(height: int, *, yes: bool = False) -> str:
        return (
            Registrar(NameChain(wallet, table), root, pays_any_fee=yes)
            .register(ANN, height=height, now=0)
            .state
        )

    for wallet.failure in (TemporaryError("no answer"), RpcError("node", -25, "inputs are spent"), None):
        with suppress(TemporaryError, RpcError):
            register(0)
    assert wallet.sent == [f"{number} {ANN.reservation}" for number in (1, 1, 2)]
    apply(table, {1: [ANN.reservation]})
    wallet.fee += 1
    with pytest.raises(PolicyError, match=r"0\.00050001 BTC"):
        register(6)
    assert register(6, yes=True) == register(1000) == "revealed"
    assert wallet.sent[3:] == [f"4 {ANN.reveal}"] * 2
    with pytest.raises(PolicyError, match="expired"):
        register(1001)


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_rejected_reservation_counts_if_it_is_mined(
    table: RegistryTable, tmp_path: Path, *, is_replaced: bool
) -> None:
    wallet, fresh = Wallet(), NameRequest("megalfs", "cjb", ANN.key_hash, "t" * 11)
    registrar = Registrar(NameChain(wallet, table), Root.open(tmp_path / "root", create=True))
    registrar.register(ANN, height=0, now=0)
    wallet.failure = RpcError("node", -26, "mempool min fee not met")  # other nodes still have it
    with pytest.raises(RpcError):
        registrar.register(fresh, height=0, now=0)
    wallet.failure = None
    if is_replaced:
        registrar.register(fresh, height=0, now=0)
    apply(table, {1: [ANN.reservation]})
    assert registrar.register(fresh, height=6, now=0).state == "revealed"
    assert wallet.sent[-1] == f"{2 + is_replaced} {ANN.reveal}"


class Fork:
    """As `BitcoinNode`, with empty blocks. Those from `start` on differ from the blocks of `apply`."""

    def __init__(self, info: ChainInfo, start: int) -> None:
        self.info, self.start = lambda: info, start

    def block_hash(self, height: int) -> str:
        assert height <= self.info().blocks
        return f"{height}{'b' * (height >= self.start)}"

    def block(self, height: int) -> BitcoinBlock:
        return BitcoinBlock(height, self.block_hash(height), self.block_hash(height - 1), [])


@pytest.mark.parametrize(
    ("info", "start", "is_found"),
    [
        (ChainInfo("signet", 50, 50), 0, False),
        (ChainInfo("signet", 50, 99), 0, False),
        (ChainInfo("main", 3, 980_000), 0, False),
        (ChainInfo("regtest", 50, 50), 6, False),
        (ChainInfo("regtest", 50, 50), 12, True),
        (ChainInfo("regtest", 3, 50), 99, True),  # the node downloads the same chain again
    ],
)
def test_replaced_blocks_give_no_answer(
    table: RegistryTable, monkeypatch: pytest.MonkeyPatch, info: ChainInfo, start: int, *, is_found: bool
) -> None:
    monkeypatch.setattr("megalfs.forge.bitcoin.chain.READ_S_MAX", -1)  # the time is up after one step
    apply(table, {height: [] for height in range(30)} | {0: [ANN.reservation], 6: [ANN.reveal]})
    owner = None
    with suppress(TemporaryError):
        owner = NameChain(Fork(info, start), table).lookup("megalfs", "cjb")
    assert (owner is not None) == is_found
