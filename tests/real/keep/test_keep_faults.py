"""Kept models after damage, restarts, reloads and slow hooks."""

import asyncio
import json
import shutil
import subprocess
import threading
from contextlib import suppress
from functools import wraps
from pathlib import Path
from random import Random

import pytest
from msgspec.structs import replace
from nodes import get, keeper, place, publish, running, until, withdraw_name

from megalfs.engine.node.reload import apply
from megalfs.fleet.service import FleetService
from megalfs.keep.versions import lead_to


@pytest.fixture(autouse=True)
def quick(monkeypatch, tmp_path):
    for name in ("keeper.LOOK_S", "fetches.RETRY_S", "following.LOOK_S", "hook.RETRY_S"):
        monkeypatch.setattr(f"megalfs.keep.{name}", 0.05)
    monkeypatch.setattr("megalfs.fleet.service.LOOK_S", 0.05)
    monkeypatch.chdir(tmp_path)


def with_site(test):
    @wraps(test)
    def run(**fixtures):
        async def main():
            async with running(Path("store").absolute()) as fixtures["site"].store:
                await test(**fixtures)

        asyncio.run(main())

    return run


class Site:
    """A publisher, and a machine that keeps `m` in `kept`."""

    def publish(self, text, name="m", size=100):
        (source := Path(f"source-{text}").absolute()).mkdir(exist_ok=True)
        (source / "weights").write_bytes(Random(text).randbytes(size))
        return str(publish(self.store, source / "x", text.encode(), name=f"{name}/").link.oid)[:12]

    def gpu(self, **more):
        def make(node):
            self.node, self.keeper = node, keeper(Path("cache").absolute())(node)
            return self.keeper

        settings = {
            "keep": ("m",), "keep_dir": str(Path("kept").absolute()), "peers": (place(self.store),),
            "trusted_keys": frozenset({self.store.key.public}),
        }  # fmt: skip
        return running(Path("gpu").absolute(), services=[make, FleetService], **settings | more)

    @property
    def kept(self):
        return self.node.keeping().kept[0]

    async def passes(self, count=3):
        for _ in range(count):
            await self.keeper._changed.wait()

    async def release(self, text, **more):
        version = self.publish(text, **more)
        await until(lambda: (self.kept.version, self.kept.state) == (version, "ready"))
        await self.passes(1)
        return Path("kept/m").resolve()

    def reload(self, **changes):
        apply(self.node, replace(self.node.settings, **changes))

    async def post(self, verb, who="", directory=""):
        where = directory and str(Path(directory).absolute())
        body = json.dumps({"names": ["m"], "who": who, "until": None, "dir": where, "again": True})
        login = {"Authorization": f"Bearer {self.node.store.root.identity.token()}"}
        return (
            await get(self.node, f"/v1/local/{verb}", headers=login, method="POST", body=body.encode())
        ).json()


@pytest.fixture
def site():
    return Site()


def read(path="kept/m/x"):
    with suppress(FileNotFoundError):
        return Path(path).read_text()
    return ""


@with_site
async def test_a_withdrawn_model_survives_the_loss_of_one_file(site, monkeypatch, caplog):
    monkeypatch.setattr("megalfs.keep.checks.CHECK_S", 0.05)
    async with site.gpu():
        path = await site.release("one")
        withdraw_name(site.store.store, "m")
        await until(lambda: "withdrawn" in site.kept.why)
        with (path / "weights").open("rb"):
            (path / "x").unlink()
            await until(lambda: "lost files" in caplog.text)
            await site.passes()
            assert (path / "weights").exists()


@with_site
async def test_a_lost_file_does_not_undo_a_rollback(site, monkeypatch, caplog):
    monkeypatch.setattr("megalfs.keep.checks.CHECK_S", 0.05)
    async with site.gpu():
        for text in ("good", "bad", "good"):
            path = await site.release(text)
        Path("source-good/weights").unlink()
        (path / "weights").unlink()
        await until(lambda: "lost files" in caplog.text)
        await site.passes()
        assert read() != "bad"


@with_site
async def test_a_new_keep_dir_does_not_delete_the_only_copy(site):
    async with site.gpu():
        await site.release("one")
    async with site.gpu(keep_dir=str(Path("larger").absolute()), peers=()):
        await site.passes()
        await until(lambda: site.kept.state != "fetching")
        assert list(Path().glob("*/.versions/m/*/weights")), site.kept.why


@with_site
async def test_a_removed_key_switches_nothing_more(site):
    async with site.gpu(keep_quota=100_000) as gpu:
        await site.release("one")
        site.publish("two", size=200_000)
        await until(lambda: site.kept.state == "failed")
        site.reload(trusted_keys=frozenset({gpu.key.public}))
        await until(lambda: len(site.keeper._ledger.notes.versions) == 1)
        site.reload(keep_quota=None)
        await until(lambda: "no space" not in site.kept.why)
        await until(lambda: site.kept.state != "fetching")
        assert read() == "one", site.kept.why


@with_site
async def test_the_hook_of_a_replaced_version_does_not_finish_last(site, monkeypatch):
    loaded, began, may_end = [], asyncio.Event(), asyncio.Event()

    async def load(_, *, path, **__):
        if (text := read(f"{path}/x")) == "bad":
            began.set()
            await may_end.wait()
        loaded.append(text)
        return ""

    monkeypatch.setattr("megalfs.keep.hook.run_hook", load)
    async with site.gpu(keep_hook="load"):
        await site.release("bad")
        await began.wait()
        await site.release("good")
        await site.passes()
        may_end.set()
        await site.passes()
        await until(lambda: not site.kept.hook)
        assert loaded[-1] == "good"


@with_site
async def test_a_version_that_can_never_fit_evicts_nothing(site):
    async with site.gpu(keep_quota=100_000, keep_versions=2):
        earlier = await site.release("one")
        await site.release("two")
        site.publish("huge", size=200_000)
        await until(lambda: site.kept.state == "failed")
        assert earlier.exists()


@with_site
async def test_an_emptied_keep_dir_is_not_ready(site):
    async with site.gpu() as gpu:
        await site.release("one")
        shutil.rmtree("source-one")
        Path("kept").rename("gone")
        shutil.rmtree("gone")
        await site.passes()
        assert (await get(gpu, "/readyz?name=m")).status == 503, await site.post("keep", "job")


@with_site
async def test_the_grace_survives_a_crash_after_the_switch(site, monkeypatch):
    def switch(*args):
        has_switched = lead_to(*args)
        shutil.copy(notes, "at-the-crash")
        return has_switched

    async with site.gpu() as gpu:
        notes, old = gpu.store.root.host / "keep.json", await site.release("one")
        monkeypatch.setattr("megalfs.keep.links.lead_to", switch)
        await site.release("two")
    shutil.copy("at-the-crash", notes)
    async with site.gpu():
        await site.passes()
        assert old.exists()


@with_site
async def test_a_retried_hook_does_not_touch_keep_dir_on_the_loop(site, monkeypatch):
    threads, resolve = set(), Path.resolve

    def watched(path, **more):
        if "kept" in path.parts:
            threads.add(threading.current_thread())
        return resolve(path, **more)

    async with site.gpu(keep_hook="echo >> tries; false"):
        await site.release("one")
        monkeypatch.setattr(Path, "resolve", watched)
        tries = len(read("tries"))
        await until(lambda: len(read("tries")) > tries + 1)
        assert threading.current_thread() not in threads


@with_site
async def test_two_spellings_of_a_directory_do_not_fight_over_the_link(site):
    Path("disk").mkdir()
    Path("alias").symlink_to("disk")
    site.publish("one")
    async with site.gpu(keep=()):
        await site.post("keep", directory="disk")
        await site.post("keep", "job", "alias")
        site.publish("two")
        await until(lambda: read("disk/m/x") == "two")
        seen = []
        for _ in range(4):
            await site.passes(1)
            seen.append(read("disk/m/x"))
        assert seen == ["two"] * 4


@with_site
async def test_a_drop_under_another_spelling_keeps_the_link(site):
    Path("disk").mkdir()
    Path("alias").symlink_to("disk")
    site.publish("one")
    async with site.gpu(keep=()):
        await site.post("keep", directory="disk")
        await site.post("keep", "job", "alias")
        await until(lambda: [each.state for each in site.node.keeping().kept] == ["ready"] * 2)
        dropping = asyncio.create_task(site.post("drop", "job"))
        while not dropping.done() or len(site.keeper._ledger.notes.versions) > 1:
            await site.passes(1)
            assert read("disk/m/x") == "one"


@pytest.fixture
def disk(tmp_path):
    (at := tmp_path / "disk").mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8m", "tmpfs", at], check=False).returncode:
        pytest.skip("mounting a tmpfs needs root")
    yield at
    subprocess.run(["umount", "-l", at], check=True)


@with_site
async def test_a_new_keep_dir_on_the_same_half_full_disk(site, disk):
    async with site.gpu(keep_dir=str(disk / "a")):
        await site.release("one", size=5 << 20)
    async with site.gpu(keep_dir=str(disk / "b")):
        await until(lambda: read(disk / "b/m/x") == "one")


@with_site
async def test_a_new_keep_dir_and_a_new_version_leave_a_copy(site):
    async with site.gpu():
        await site.release("one")
    site.publish("two", size=200_000)
    async with site.gpu(keep_dir=str(Path("larger").absolute()), keep_quota=100_000):
        await until(lambda: site.kept.state == "failed")
        await site.passes()
        assert list(Path().glob("*/.versions/m/*/weights"))


@with_site
async def test_damage_while_the_next_version_cannot_fit(site, monkeypatch, caplog):
    monkeypatch.setattr("megalfs.keep.checks.CHECK_S", 0.05)
    async with site.gpu(keep_quota=100_000):
        path = await site.release("one")
        site.publish("huge", size=200_000)
        await until(lambda: site.kept.state == "failed")
        (path / "x").unlink()
        await until(lambda: "lost files" in caplog.text)
        await until(lambda: read() == "one")


@with_site
async def test_a_lost_file_does_not_return_to_a_left_channel(site, monkeypatch, caplog):
    monkeypatch.setattr("megalfs.keep.checks.CHECK_S", 0.05)
    site.publish("good")
    site.publish("bad", name="m@canary")
    async with site.gpu(keep=("m@canary",)):
        await until(lambda: read() == "bad")
        site.reload(keep=("m",))
        await until(lambda: read() == "good")
        await site.passes()
        Path("source-good/weights").unlink()
        Path("kept/m/weights").unlink()
        await until(lambda: "lost files" in caplog.text)
        await site.passes()
        assert read() != "bad"


@with_site
async def test_shared_files_do_not_count_as_freed(site):
    for text in ("one", "two"):
        Path(f"source-{text}").mkdir()
        Path(f"source-{text}/base").write_bytes(Random(1).randbytes(3_000_000))
    async with site.gpu(keep_quota=4_000_000, keep_versions=2):
        earlier = await site.release("one")
        await site.release("two")
        assert earlier.exists()
        site.publish("huge", size=3_000_000)
        await until(lambda: site.kept.state == "failed")
        assert earlier.exists()


@with_site
async def test_a_rollback_to_a_damaged_version_keeps_the_path(site, monkeypatch, caplog):
    monkeypatch.setattr("megalfs.keep.checks.CHECK_S", 0.05)
    async with site.gpu():
        path = await site.release("one")
        await site.release("two")
        with (path / "x").open("rb") as held:
            reader = await asyncio.create_subprocess_exec("sleep", "600", stdin=held)
        try:
            (path / "weights").unlink()
            await until(lambda: "lost files" in caplog.text)
            await site.passes()
            version = site.publish("one")
            Path("source-one/weights").unlink()  # stands for a long fetch
            await until(lambda: site.kept.version == version)
            await site.passes()
            assert read() == "two"
        finally:
            reader.kill()
            await reader.wait()


@with_site
async def test_a_damaged_version_gives_way_to_the_next(site, monkeypatch, caplog):
    monkeypatch.setattr("megalfs.keep.checks.CHECK_S", 0.05)
    async with site.gpu(keep_quota=3_000_000):
        path = await site.release("one", size=2_000_000)
        shutil.rmtree("source-one")
        site.publish("two", size=2_000_000)
        await until(lambda: site.kept.state == "failed")
        (path / "x").unlink()
        await until(lambda: "lost files" in caplog.text)
        await until(lambda: read() == "two")


@with_site
async def test_a_drop_frees_space_while_another_directory_fails(site):
    site.publish("one", size=200_000)
    Path("scratch").mkdir()
    async with site.gpu(keep_quota=100_000):
        await site.post("keep", "job", "scratch")
        await until(lambda: read("scratch/m/x") == "one")
        weights = Path("scratch/m/weights").resolve(strict=True)
        await site.post("drop", "job")
        await until(lambda: not weights.exists())


@with_site
async def test_a_rollback_to_a_version_damaged_while_current(site, monkeypatch, caplog):
    monkeypatch.setattr("megalfs.keep.checks.CHECK_S", 0.05)
    async with site.gpu():
        path = await site.release("one")
        with (path / "x").open("rb") as held:
            reader = await asyncio.create_subprocess_exec("sleep", "600", stdin=held)
        try:
            Path("source-one/weights").unlink()
            (path / "weights").unlink()
            await until(lambda: "lost files" in caplog.text)
            await site.release("two")
            await site.passes()
            version = site.publish("one")
            Path("source-one/weights").unlink()  # stands for a long fetch
            await until(lambda: site.kept.version == version)
            await site.passes()
            assert read() == "two"
        finally:
            reader.kill()
            await reader.wait()


@with_site
async def test_damage_during_a_switch_does_not_undo_a_rollback(site, monkeypatch):
    async with site.gpu():
        for text in ("good", "bad"):
            await site.release(text)
        path, switch = await site.release("good"), site.keeper._links._switch

        async def damaged_meanwhile(links, *more):
            monkeypatch.setattr(site.keeper._links, "_switch", switch)
            Path("source-good/weights").unlink()
            (path / "weights").unlink()
            site.keeper._checks.note_damage(*links.values())
            return await switch(links, *more)

        monkeypatch.setattr(site.keeper._links, "_switch", damaged_meanwhile)
        Path("kept/m").unlink()
        await until(lambda: not (path / "weights").exists())
        await site.passes()
        assert read() != "bad"


@with_site
async def test_a_job_gets_no_path_that_has_just_lost_a_file(site):
    async with site.gpu():
        path = await site.release("one")
        (path / "weights").unlink()
        [kept] = (await site.post("keep", who="job"))["kept"]
        assert kept["state"] != "ready" or (path / "weights").exists()
        await until((path / "weights").exists)


@with_site
async def test_an_open_damaged_version_is_repaired_if_the_next_has_no_room(site, monkeypatch):
    monkeypatch.setattr("megalfs.keep.checks.CHECK_S", 0.05)
    Path("source-one").mkdir()
    Path("source-one/lost").write_bytes(Random(0).randbytes(3_000_000))
    async with site.gpu(keep_quota=13_000_000, limit_down=3_000_000):
        path = await site.release("one", size=6_000_000)
        with (path / "weights").open("rb"):
            site.publish("two", size=9_000_000)
            await until(lambda: site.kept.state == "failed")
            (path / "lost").unlink()
            await until(Path("kept/m/lost").exists)


@with_site
async def test_pinned_job_gets_no_damaged_path(site):
    async with site.gpu():
        path = await site.release("one")
        await site.post("keep", who="job")
        await site.release("two")
        (path / "weights").unlink()
        [kept] = (await site.post("keep", who="job"))["kept"]
        assert kept["state"] != "ready" or Path(kept["path"], "weights").exists(), kept


@pytest.mark.parametrize("count", [2, 100])
@with_site
async def test_quota_holds_with_common_files(site, count):
    for name in "mn":
        Path(f"source-{name}").mkdir()
        for i in range(count):
            Path(f"source-{name}/f{i}").write_bytes(Random(i).randbytes(12_000_000 // count))
        site.publish(name, name=name)
    async with site.gpu(keep=("m", "n"), keep_quota=18_000_000, limit_down=8_000_000):
        await until(lambda: all(k.state != "fetching" for k in site.node.keeping().kept))
        used = sum(
            {
                f.stat().st_ino: f.stat().st_size for f in Path("kept/.versions").rglob("*") if f.is_file()
            }.values()
        )
        assert used <= 18_000_000, [k.state for k in site.node.keeping().kept]


@pytest.mark.parametrize("is_other_disk", [False, True])
@with_site
async def test_a_moved_keep_dir_needs_no_source(site, caplog, is_other_disk):
    async with site.gpu(keep=()):
        site.publish("one")
        await site.post("keep")
        await site.release("one")
    if is_other_disk:
        shutil.copytree("kept", "larger", symlinks=True)
        shutil.rmtree("kept")
    else:
        shutil.move("kept", "larger")
    async with site.gpu(keep=(), keep_dir=str(Path("larger").absolute()), peers=()):
        await until(lambda: "lost files" in caplog.text or not is_other_disk)
        await site.post("keep")
        await until(lambda: site.kept.state != "fetching")
        assert (read("larger/m/x"), site.kept.state, Path("kept").exists()) == ("one", "ready", False)
    assert ("lost files" in caplog.text) == is_other_disk, "only copied files are hashed again"


@with_site
async def test_a_moved_keep_dir_loses_its_old_versions(site):
    async with site.gpu():
        await site.release("one")
        await site.release("two")
    shutil.move("kept", "larger")
    async with site.gpu(keep_dir=str(Path("larger").absolute()), keep_grace=0):
        await site.release("three")
        await until(lambda: len(site.keeper._ledger.notes.versions) == 1)
        assert [each.read_text() for each in Path("larger").glob(".versions/m/*/x")] == ["three"]


@with_site
async def test_an_unmounted_dir_is_not_taken_for_moved(site):
    async with site.gpu():
        await site.release("one")
        await site.post("keep", directory="usb")
        await until(lambda: read("usb/m/x") == "one")
    shutil.move("usb", "unmounted")
    async with site.gpu(keep_dir=str(shutil.move("kept", Path("new").absolute()))):
        assert [Path(each.directory).name for each in site.keeper._ledger.notes.subscriptions] == ["usb"]


@with_site
async def test_intact_earlier_versions_survive_a_move_to_another_disk(site, disk):
    async with site.gpu(keep_versions=2):
        damaged, *_ = [await site.release(text) for text in ("one", "two", "three")]
    (damaged / "weights").unlink()
    (damaged / "weights").write_bytes(bytes(100))
    async with site.gpu(keep_dir=str(shutil.move("kept", disk / "new")), keep_versions=2, peers=()):
        for version in list(site.keeper._ledger.notes.versions):
            await site.keeper._checks._check_version(version)
        await until(lambda: [each.is_whole for each in site.keeper._ledger.notes.versions] == [True, True])
        assert {each.read_text() for each in disk.glob("new/.versions/m/*/x")} == {"two", "three"}


@with_site
async def test_a_rollback_links_no_moved_version_before_its_check(site, monkeypatch):
    async with site.gpu(keep_versions=2):
        earlier, _ = [await site.release(text) for text in ("one", "two")]
    (earlier / "x").unlink()
    monkeypatch.setattr("megalfs.keep.checks.VersionChecks.run", lambda _: asyncio.Event().wait())
    async with site.gpu(keep_dir=str(shutil.move("kept", Path("new").absolute())), keep_versions=2):
        await site.release("one")
        assert read("new/m/x") == "one"


@with_site
async def test_a_failed_hook_stays_with_its_channel_when_the_main_name_is_added(site):
    site.publish("good")
    site.publish("bad", name="m@canary")
    async with site.gpu(keep=("m@canary",), keep_hook='grep -q good "$MEGALFS_PATH/x"'):
        await until(lambda: site.kept.hook == "failed")
        site.reload(keep=("m@canary", "m"))
        assert site.kept.hook == "failed"
        await until(lambda: read() == "good")
        await site.passes()
        await until(lambda: site.kept.hook != "running")
        assert (site.kept.name, site.kept.hook) == ("m@canary", "failed")


@with_site
async def test_earlier_versions_survive_a_move_that_leaves_a_symlink(site, disk):
    async with site.gpu(keep_versions=2):
        for text in ("one", "two"):
            await site.release(text)
    Path("kept").symlink_to(shutil.move("kept", disk / "new"))
    async with site.gpu(keep_versions=2, peers=()):
        for version in list(site.keeper._ledger.notes.versions):
            await site.keeper._checks._check_version(version)
        await until(lambda: all(each.is_whole for each in site.keeper._ledger.notes.versions))
        assert {each.read_text() for each in disk.glob("new/.versions/m/*/x")} == {"one", "two"}
