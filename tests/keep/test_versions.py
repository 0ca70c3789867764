"""Names over time: earlier versions, rollback and withdrawal."""

import asyncio
import json
import logging
import time
from pathlib import Path

import pytest
from msgspec.structs import replace
from nodes import get, keeper, publish, running, states, until, url, withdraw_name
from processes import environment

from megalfs.cli import version_lookup
from megalfs.cli.main import main
from megalfs.engine.formats.ids import Oid
from megalfs.engine.names.renewing import renew_names
from megalfs.engine.protocol.names import NAME_LIFE_S, NameRecord, SignedName
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.name_history import read_history
from megalfs.engine.store.naming import sign_name
from megalfs.engine.store.root import Root
from megalfs.engine.writing.partial import Partial
from megalfs.errors import NotFoundError
from megalfs.fleet.versions import VersionsService
from megalfs.keep.core.keep import Version
from megalfs.keep.versions import remove_version

MEANING = NameRecord(name="m", oid=Oid(bytes(32)), size=1, manifest=None, kind="blob", seq=0, expires=0)


def test_a_name_is_rolled_back_and_withdrawn(tmp_path: Path) -> None:
    """A machine that keeps earlier versions fetches nothing for a rollback. Its files stay after a withdrawal."""

    async def run() -> None:
        async with running(tmp_path / "t", is_tracker=True) as tracker:
            told = {"trackers": (url(tracker),)}
            async with running(tmp_path / "store", services=[VersionsService], **told) as store:
                first = publish(store, tmp_path / "first" / "x", b"first", name="m/")
                subscriptions = {
                    "keep": ("m",), "keep_dir": str(tmp_path / "kept"), "keep_versions": 1, "keep_grace": 0.0,
                    "trusted_keys": frozenset({store.key.public}), **told,
                }  # fmt: skip
                services = [keeper(tmp_path / "cache"), VersionsService]
                async with running(tmp_path / "gpu", services=services, **subscriptions) as gpu:
                    kept = tmp_path / "kept" / "m" / "x"

                    def holds(content: bytes) -> bool:
                        return kept.exists() and kept.read_bytes() == content

                    await until(lambda: holds(b"first"))
                    publish(store, tmp_path / "second" / "x", b"second", name="m/")
                    await until(lambda: holds(b"second"))
                    (tmp_path / "first" / "x").unlink()
                    versions = await ask_versions(store)
                    assert [len(each["machines"]) for each in versions] == [1, 1], (
                        "one name for both nodes here"
                    )
                    assert [each["is_newest"] for each in versions] == [True, False]
                    assert (versions[1]["oid"], versions[1]["size"]) == (str(first.link.oid), 5)
                    old = next(
                        each
                        for each in read_history(store.store.root, "m")
                        if each.record.oid == first.link.oid
                    )
                    await asyncio.to_thread(sign_name, store.store, old.record)
                    received = gpu.swarms.bytes_received()
                    await until(lambda: holds(b"first"))
                    assert gpu.swarms.bytes_received() == received
                    await asyncio.to_thread(withdraw_name, store.store, "m")
                    await until(lambda: "withdrawn" in gpu.keeping().kept[0].why)
                    assert holds(b"first")
                    assert states(gpu.keeping()) == {"m": "ready"}
                    assert gpu.keeping().kept[0].since == 0, "nothing is wrong"
                    assert gpu.store.names.all("m")[0].record.is_withdrawn, (
                        "this node passes the withdrawal on"
                    )

    async def ask_versions(node: object) -> list[dict[str, object]]:
        login = {"Authorization": f"Bearer {node.store.root.identity.token()}"}
        reply = await get(
            node, "/v1/local/versions", headers=login, method="POST", body=json.dumps({"name": "m"}).encode()
        )
        return reply.json()["versions"]

    asyncio.run(run())


def test_a_clock_that_is_behind_expires_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with Store(Root.open(tmp_path, create=True)) as store:
        good = sign_name(store, MEANING).record
        now = time.time()
        monkeypatch.setattr(time, "time", lambda: now - 3 * NAME_LIFE_S)
        with caplog.at_level(logging.WARNING):
            late = sign_name(store, MEANING).record
        assert late.seq > good.seq
        assert late.expires > good.expires
        assert "clock is behind" in caplog.text
        assert withdraw_name(store, "m").record.is_expired(now)


def test_many_versions_a_second_give_no_warning_about_the_clock(tmp_path, monkeypatch, caplog):
    now = time.time()
    monkeypatch.setattr(time, "time", lambda: now)
    with Store(Root.open(tmp_path, create=True)) as store:
        seqs = [sign_name(store, MEANING).record.seq for _ in range(70)]
    assert seqs[-1] == int(now) + 69
    assert "clock" not in caplog.text


def test_a_publisher_renews_its_old_names_but_no_withdrawn_one(tmp_path, monkeypatch):
    with Store(Root.open(tmp_path, create=True)) as store:
        for name in ("m", "gone"):
            sign_name(store, replace(MEANING, name=name))
        withdraw_name(store, "gone")
        signed, now = set(store.names.all()), time.time()
        renew_names(store)
        assert set(store.names.all()) == signed
        monkeypatch.setattr(time, "time", lambda: now + 0.6 * NAME_LIFE_S)
        renew_names(store)
        (new,) = (each.record for each in set(store.names.all()) - signed)
        assert (new.name, new.oid, new.is_rollback) == ("m", MEANING.oid, False)
        assert not new.is_expired(now + 1.5 * NAME_LIFE_S)


@pytest.mark.parametrize("kind", ["blob", "tree"])
def test_removing_a_version_removes_its_partials(tmp_path: Path, kind: str) -> None:
    version = Version(name="m", directory=str(tmp_path), oid="a" * 64, kind=kind, key="k", seq=1)
    target = Path(version.path, "file" if kind == "tree" else "")
    target.parent.mkdir(parents=True)
    with (
        Store(Root.open(tmp_path / "root", create=True)) as store,
        Partial.create_or_resume(target, None, root=store.root, oid=MEANING.oid, size=1),
    ):
        remove_version(store, version)
    assert not list((tmp_path / ".versions").iterdir())


def test_a_first_name_signed_in_1970_is_warned_of(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with Store(Root.open(tmp_path, create=True)) as store:
        with monkeypatch.context() as patch:
            patch.setattr(time, "time", lambda: 100.0)
            sign_name(store, MEANING)
        assert "clock says 1970-01-01" in caplog.text
        caplog.clear()
        assert not sign_name(store, MEANING).record.is_expired(time.time())
        assert not caplog.text


# `publish --version` needs a record of the version in this user's root.


def test_a_version_that_only_the_machines_node_knows_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    Root.open(tmp_path, create=True).identity.load_or_create_key()
    record = SignedName.sign(SigningKey(bytes(32)), MEANING).encode().decode()
    answer = {"versions": [{"oid": "a" * 64, "seq": 1, "message": "", "machines": ["gpu"], "record": record}]}
    monkeypatch.setattr(version_lookup, "ask_versions", lambda *_: answer)
    code = main(
        ["publish", "--name", "m", "--version", "a" * 12, "--root", str(tmp_path)], environment(tmp_path)
    )
    assert "only another user's node has seen this version of 'm'" in capsys.readouterr().err
    assert code == NotFoundError.exit_code


def test_a_record_says_whether_it_is_a_rollback(tmp_path: Path) -> None:
    with Store(Root.open(tmp_path, create=True)) as store:
        records = [
            sign_name(store, replace(MEANING, oid=Oid(each.encode() * 32))).record for each in "aabaacb"
        ]
    assert [each.is_rollback for each in records] == [False, False, False, True, True, False, True]
