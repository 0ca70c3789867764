"""Who gets a repository's refs, notes and bundles after its readers change, or after it is removed."""

import asyncio
import threading
import time
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from random import Random

import msgspec
import pytest
from helpers_p2p import P2pNode
from processes import ask, wait_until

from megalfs.engine.net.peer.dial import open_stream
from megalfs.engine.net.peer.stream import ACCESS_CHECK_S
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.errors import MegalfsError, NotFoundError
from megalfs.forge.board import note_sync
from megalfs.forge.board.core.drafts import Draft
from megalfs.forge.board.core.note_exchange import DIGEST_BYTES, GROUPS, Differing, GroupDigests, Trade
from megalfs.forge.board.core.notes import MAIL, Note
from megalfs.forge.board.core.versions import PatchVersion
from megalfs.forge.board.mails import bundle_mails
from megalfs.forge.board.note_authors import load_note_author
from megalfs.forge.board.note_sync import NoteSync
from megalfs.forge.board.patch_refs import patch_refs, take_patch
from megalfs.forge.repos import gossip
from megalfs.forge.repos.bundle_sources import BundleSources
from megalfs.forge.repos.core.repoid import RepoId
from megalfs.forge.repos.owner import publish_repository
from megalfs.forge.repos.state_table import STATES_KEPT
from megalfs.forge.repos.states import StateIntake
from megalfs.forge.repos.sync import RepoSync
from megalfs.forge.repos.table import Repo, Repos
from megalfs.forge.repos.transfer import read_states
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey


@pytest.fixture
def people(tmp_path):
    with ExitStack() as stack:
        nodes = [stack.enter_context(closing(P2pNode(tmp_path / name))) for name in ("ann", "bob", "eve")]
        for node in nodes:
            node.megalfs.environ = node.git_environ
        yield nodes


def root_of(node):
    return Root.open(node.megalfs.root, create=False)


def shared(node, path, *options):
    repo = node.share(path, *options)
    node.megalfs.ok("repo", "sync", repo)
    with closing(Repos(root_of(node))) as repos:
        return repos.states.newest(RepoId.parse(repo))[0].state


@asynccontextmanager
async def stream_to(node, user, service, subject):
    key, places = root_of(user).identity.load_or_create_key(), [HostPort.parse(node.addr)]
    remote = await open_stream(key, NodeKey.parse(node.key), service, subject, addresses=places)
    try:
        yield remote.stream
    finally:
        await remote.close()


def call(node, user, service, subject, talk):
    async def run():
        async with stream_to(node, user, service, subject) as stream:
            return await talk(stream)

    return asyncio.run(run())


async def all_notes(stream):
    await stream.send(msgspec.msgpack.encode(GroupDigests(b"x" * GROUPS * DIGEST_BYTES, 0)))
    if not (reply := await stream.receive()):
        return b""
    await stream.send(msgspec.msgpack.encode(Trade((), msgspec.msgpack.decode(reply, type=Differing).ids)))
    return await stream.receive()


def notes_at(node, user, repo):
    with suppress(NotFoundError):
        return call(node, user, "notes", f"{repo}#0", all_notes)
    return b""


def states_at(node, user, repo):
    with suppress(NotFoundError):
        return [
            each.state for each in call(node, user, "state", f"{repo}#0", lambda it: read_states(it, repo))
        ]
    return []


def report(owner, reader):
    owner.megalfs.ok("issue", "new", "--repo", "tiny", "-m", "confidential")
    wait_until(
        lambda: "confidential" in reader.megalfs.ok("issue", "--repo", "tiny").out, "the issue arrives"
    )


def is_public(node, bundle):
    return ask(node.http.removeprefix("http://"), f"/v1/file/{bundle.oid}").status == 200


def test_a_reader_who_cloned_without_a_node_keeps_the_notes_private(people):
    ann, bob, eve = people
    state = shared(ann.start(), ann.repository(), "--reader", bob.key)
    bob.git("clone", "-q", ann.url(), "work")
    bob.megalfs.ok("issue", cwd=bob.directory / "work")
    report(ann, bob.start())
    assert b"confidential" not in notes_at(bob, eve, state.repo)


@pytest.mark.parametrize("how", ["by url", "offline"])
def test_a_copy_learns_without_gossip_that_it_became_private(people, how):
    ann, bob, eve = people
    state = shared(ann.start(), path := ann.repository())
    bob.start(*(["--bootstrap-node", ann.bootstrap] if how == "offline" else []))
    bob.git("clone", "-q", ann.url(), "work")
    bob.until("tiny", here=True)
    if how == "offline":
        bob.stop()
    shared(ann, path, "--reader", bob.key)
    if how == "offline":
        ann.stop()
        bob.start("--bootstrap-node", ann.start().bootstrap)
    report(ann, bob)
    assert b"confidential" not in notes_at(bob, eve, state.repo)


@pytest.mark.parametrize("has_moved", [False, True])
def test_a_copy_reaches_its_owner_after_a_restart(people, monkeypatch, has_moved):
    """Ann cannot dial Bob, as if he were behind NAT. So he has her address only from git's URL."""
    ann, bob, _ = people

    async def refused(*_):
        raise NotFoundError("no address")

    monkeypatch.setattr(NoteSync, "_exchange", refused)
    path = ann.repository()
    with ExitStack() as running:
        state = shared(running.enter_context(ann.in_process()), path)
        bob.start().git("clone", "-q", ann.url(), "work")
        bob.until("tiny", here=True)
        if has_moved:
            running.close()
            running.enter_context(ann.in_process())
            bob.git("fetch", "-q", ann.url(), cwd=bob.directory / "work")
        bob.stop()
        bob.megalfs.ok("issue", "new", "--repo", "tiny", "-m", "written offline")
        bob.start()
        wait_until(lambda: b"written offline" in notes_at(ann, bob, state.repo), "the issue arrives")


def with_an_offline_issue(ann, bob, eve):
    """Eve has a copy from the public time. Bob hears no gossip, and writes his issue offline."""
    state = shared(ann.start(), path := ann.repository())
    for user in (bob, eve):
        user.start().git("clone", "-q", ann.url(), "work")
        user.until("tiny", here=True)
    bob.stop()
    shared(ann, path, "--reader", bob.key)
    bob.megalfs.ok("issue", "new", "--repo", "tiny", "-m", "confidential")
    return state


def test_a_readers_own_note_waits_for_the_state_of_the_owner(people):
    ann, bob, eve = people
    state = with_an_offline_issue(ann, bob, eve)
    bob.megalfs.ok("name", "set", "eve", eve.bootstrap)
    exchange, ended = NoteSync._exchange, set()

    async def with_distant_owner(self, peer, repo):
        try:
            await asyncio.sleep(0.5 * (peer == repo.creator))
            return await exchange(self, peer, repo)
        finally:
            ended.add(str(peer))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(note_sync, "CALL_BACK_S_MAX", 60)
        patch.setattr(NoteSync, "_exchange", with_distant_owner)
        patch.setattr(BundleSources, "holders", lambda *_: [NodeKey.parse(eve.key)])
        with bob.in_process():
            wait_until(lambda: ended == {ann.key, eve.key}, "both exchanges end")
            wait_until(lambda: b"confidential" in notes_at(ann, bob, state.repo), "the owner gets the issue")
    assert "confidential" not in eve.megalfs.ok("issue", "--repo", "tiny").out


@pytest.mark.parametrize("eve_has_a_state", [True, False])
def test_a_copy_that_cannot_store_the_private_state_yet_holds_its_notes_back(
    people, monkeypatch, eve_has_a_state
):
    """A download holds the repository's lock, so Bob's stored state is still the public one."""
    ann, bob, eve = people
    state = with_an_offline_issue(ann, bob, eve)
    for name, user in (("ann", ann), ("eve", eve)):
        bob.megalfs.ok("name", "set", name, user.bootstrap)
    start, exchange, ask_states = RepoSync.start, NoteSync._exchange, StateIntake.ask
    ended, is_downloaded, learn, seen = set(), threading.Event(), Repos.learn, []

    async def with_a_download(self):
        await (lock := self._lock(state.repo)).acquire()

        async def download():
            await asyncio.to_thread(is_downloaded.wait, 60)
            lock.release()

        self._tasks.start(download())
        await start(self)

    async def recorded(self, peer, repo):
        try:
            return await exchange(self, peer, repo)
        finally:
            ended.add(str(peer))

    async def answered(self, peer, repo, after):
        if str(peer) == eve.key and not eve_has_a_state:
            raise NotFoundError("no state here")
        return await ask_states(self, peer, repo, after)

    def after_a_look(self, signed):
        """The state is stored at this point, and its readers are not."""
        seen.append(notes_at(bob, eve, state.repo))
        learn(self, signed)

    async def ask_late(stream):
        is_downloaded.set()
        await asyncio.to_thread(
            wait_until, lambda: b"confidential" in notes_at(ann, bob, state.repo), "the owner gets the issue"
        )
        with suppress(MegalfsError):
            seen.append(await all_notes(stream))

    monkeypatch.setattr("megalfs.engine.net.peer.stream.ACCESS_CHECK_S", 600)
    monkeypatch.setattr(Repos, "learn", after_a_look)
    monkeypatch.setattr(note_sync, "CALL_BACK_S_MAX", 60)
    monkeypatch.setattr(RepoSync, "start", with_a_download)
    monkeypatch.setattr(NoteSync, "_exchange", recorded)
    monkeypatch.setattr(StateIntake, "ask", answered)
    monkeypatch.setattr(BundleSources, "holders", lambda *_: [NodeKey.parse(each.key) for each in (ann, eve)])
    with bob.in_process():
        try:
            wait_until(lambda: ended == {ann.key, eve.key}, "both exchanges end")
            assert b"confidential" not in notes_at(bob, eve, state.repo)
            call(bob, eve, "notes", f"{state.repo}#0", ask_late)
        finally:
            is_downloaded.set()
    assert {b"confidential" in each for each in seen} == {False}
    assert "confidential" not in eve.megalfs.ok("issue", "--repo", "tiny").out


def test_a_copy_follows_a_removed_repository_that_returns_as_a_private_one(people):
    ann, bob, _ = people
    state = shared(ann.start(), path := ann.repository())
    bob.start("--bootstrap-node", ann.bootstrap, "-vv").until("tiny", here=True)
    ann.megalfs.ok("repo", "remove", "tiny")
    wait_until(lambda: bob.running.err.count("no state from") > 1, "Bob asks in vain, and asks again")
    tip = ann.commit(path, "new", "private")
    assert shared(ann, path, "--reader", bob.key).repo == state.repo
    bob.until_commit("tiny", tip)


def test_a_copy_asks_for_a_newer_state_if_a_bundle_is_gone(people):
    """Bob hears no gossip. He has the state of a commit that Ann then removes, with its bundle."""
    ann, bob, _ = people
    state = shared(ann.start(), path := ann.repository())
    bob.git("clone", "-q", ann.url(), "work")
    ann.commit(path, "new", "removed")
    shared(ann, path)
    with closing(Repos(root_of(ann))) as anns, closing(Repos(root_of(bob))) as bobs:
        bobs.states.put(signed := anns.states.newest(state.repo)[0])
        bobs.learn(signed)
        bobs.follow(state.repo)
    ann.git("commit", "--amend", "-m", "rewritten", cwd=path)
    shared(ann, path)
    bob.megalfs.ok("name", "set", "ann", ann.bootstrap)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(note_sync, "STATE_CHECK_S", float("inf"))
        with bob.in_process():
            bob.until_commit("tiny", ann.head(path))


@pytest.mark.parametrize("how", ["clone", "sync", "download"])
def test_a_missed_public_state_does_not_open_a_private_copy(people, monkeypatch, how):
    """Bob may already have large files of the private state that follows it."""
    ann, bob, _ = people
    state = shared(ann.start(), path := ann.repository(), "--reader", bob.key)
    if how != "clone":
        bob.start().git("clone", "-q", ann.url(), "work")
        bob.until("tiny", here=True)
        bob.stop()
    for reader in ("all", bob.key):
        newest = shared(ann, path, "--reader", reader)
    lists, learn, start = [], Repos.learn, RepoSync.start

    def recorded(self, signed):
        learn(self, signed)
        lists.append(self.access.readers(state.repo))

    async def after_a_download(self):
        async with self._lock(state.repo):
            await self.intake.catch_up(state.repo, state.creator, None)
        missed, _ = await self.transfer.ask_states(state.creator, state.repo, state.seq)
        await self.found(missed, state.creator)
        await start(self)

    monkeypatch.setattr(Repos, "learn", recorded)
    monkeypatch.setattr(note_sync, "STATE_CHECK_S", float("inf"))
    if how == "download":
        monkeypatch.setattr(RepoSync, "start", after_a_download)
    bob.megalfs.ok("name", "set", "ann", ann.bootstrap)
    with bob.in_process():
        bob.git("clone", "-q", ann.url(), "again")
        bob.until("tiny", seq=newest.seq)
        assert {bool(each) for each in lists} == {True}
        shared(ann, path, "--reader", "all")
        wait_until(lambda: not lists[-1], "a later public state opens the copy")


def add_states(owner, path, repo, count):
    with Store(root_of(owner)) as store, closing(Repos(store.root)) as repos:
        for number in range(count):
            owner.git("tag", f"t{number}", cwd=path)
            publish_repository(store, repos, repos.find(repo))


def recorded_verdicts(monkeypatch):
    """Whether the node of this process was ready for a peer's notes, for each exchange."""
    verdicts, has_other_readers = [], StateIntake.has_other_readers

    async def recording(*args):
        verdicts.append(not (has_others := await has_other_readers(*args)))
        return has_others

    monkeypatch.setattr(StateIntake, "has_other_readers", recording)
    return verdicts


def test_notes_from_a_copy_without_the_older_states_stay_private(people, tmp_path, monkeypatch):
    ann, bob, carol = people
    state = shared(ann.start(), path := ann.repository())
    bob.start().git("clone", "-q", ann.url(), "work")
    bob.until("tiny", here=True)
    for node in (ann, bob):
        node.stop()
    add_states(ann, path, state.repo, 3)
    carol.start("--bootstrap-node", ann.start().bootstrap).until("tiny", here=True)
    shared(ann, path, "--reader", bob.key, "--reader", carol.key)
    report(ann, carol)
    ann.stop()
    verdicts = recorded_verdicts(monkeypatch)
    with bob.in_process(), closing(P2pNode(tmp_path / "stranger")) as stranger:
        carol.stop()
        carol.start("--bootstrap-node", bob.bootstrap)
        wait_until(
            lambda: False in verdicts or "confidential" in bob.megalfs.ok("issue", "--repo", "tiny").out,
            "an exchange",
        )
        assert b"confidential" not in notes_at(bob, stranger, state.repo)


def test_a_removed_reader_gets_no_notes_by_answering_late(people, monkeypatch):
    ann, _, eve = people
    shared(ann.start(), path := ann.repository(), "--reader", eve.key)
    is_asked, may_answer = threading.Event(), threading.Event()
    with eve.in_process():
        eve.git("clone", "-q", ann.url(), "work")
        eve.until("tiny", here=True)
        monkeypatch.setattr(NoteSync, "_note_address", lambda *_: is_asked.set() or may_answer.wait(20))
        assert is_asked.wait(20)
        ann.megalfs.ok("repo", "forbid", "tiny", eve.key)
        due = time.monotonic() + ACCESS_CHECK_S
        wait_until(lambda: time.monotonic() > due, "the next access check is due")
        ann.megalfs.ok("issue", "new", "-m", "confidential", cwd=path)
        may_answer.set()
        ann.megalfs.ok("repo", "sync", "tiny")
        assert "confidential" not in eve.megalfs.ok("issue", "--repo", "tiny").out


def test_a_copy_that_missed_many_states_catches_up(people):
    ann, bob, eve = people
    state = shared(ann.start(), path := ann.repository(), "--reader", bob.key, "--reader", eve.key)
    bob.start().git("clone", "-q", ann.url(), "work")
    bob.until("tiny", here=True)
    for node in (ann, bob):
        node.stop()
    add_states(ann, path, state.repo, STATES_KEPT + 2)
    ann.megalfs.ok("repo", "forbid", "tiny", eve.key)
    newest = shared(ann.start(), path)
    bob.start("--bootstrap-node", ann.bootstrap).megalfs.ok("repo", "sync", "tiny")
    report(ann, bob)
    assert (bob.repos()["tiny"]["seq"], b"confidential" in notes_at(bob, eve, state.repo)) == (
        newest.seq,
        False,
    )


def packet(text):
    return f"{len(text) + 4:04x}{text}".encode()


async def until_flush(stream):
    said = b""
    while not said.endswith(b"0000") and (frame := await stream.receive()):
        said += frame
    return said


@pytest.mark.parametrize(
    ("service", "verb"), [("git-upload-pack", "remove"), ("git-receive-pack", "forbid"), ("notes", "forbid")]
)
def test_an_open_stream_ends_with_its_rights(people, service, verb):
    ann, _, eve = people
    state = shared(ann.start(), path := ann.repository(), "--reader", eve.key, "--allow", eve.key)

    def revoke():
        if verb == "forbid":
            ann.megalfs.ok("repo", "forbid", "tiny", eve.key)
        ann.megalfs.ok("issue", "new", "-m", "confidential", cwd=path)
        ann.megalfs.ok("repo", "sync" if verb == "forbid" else "remove", "tiny")
        return ann.commit(path, "new.txt", "confidential")

    async def has_rights(stream):
        await (all_notes if service == "notes" else until_flush)(stream)
        tip = await asyncio.to_thread(revoke)
        await asyncio.sleep(ACCESS_CHECK_S)
        with suppress(MegalfsError):
            if service == "notes":
                return b"confidential" in await all_notes(stream)
            if service == "git-upload-pack":
                await stream.send(
                    packet("command=fetch\n") + b"0001" + packet(f"want {tip}\n") + b"0009done\n0000"
                )
                return b"PACK" in await until_flush(stream)
            await stream.send(
                packet(f"{ann.head(path, 'v1')} {'0' * 40} refs/tags/v1\0 report-status") + b"0000"
            )
            await until_flush(stream)
        return not ann.git("tag", cwd=path).out

    assert not call(ann, eve, service, f"{state.repo}#0" if service == "notes" else "tiny", has_rights)


def test_an_old_invitation_leaves_a_public_repository_public(people):
    ann, bob, eve = people
    url = ann.start().megalfs.ok("repo", "invite", "--json", cwd=(path := ann.repository())).records[0]["url"]
    shared(ann, path, "--reader", "all")
    bob.start().git("clone", "-q", f"{ann.url()}&invite={url.rpartition('=')[2]}", "work")
    eve.git("clone", "-q", ann.url(), "work")
    assert eve.head(eve.directory / "work") == ann.head(path)


def test_a_wrong_invitation_does_not_reveal_a_private_name(people):
    ann, _, eve = people
    shared(ann.start(), ann.repository(), "--reader", ann.key)
    there, missing = (
        eve.git("ls-remote", ann.url(f"{name}.git", invite="0" * 64), ok=False).err.replace(name, "NAME")
        for name in ("tiny", "huge")
    )
    assert there == missing


def test_a_removed_repository_has_no_states_for_peers(people):
    ann, _, eve = people
    state = shared(ann.start(), ann.repository())
    ann.megalfs.ok("repo", "remove", "tiny")
    assert not states_at(ann, eve, state.repo)


def test_a_removed_copy_is_no_longer_announced(people, monkeypatch):
    ann, bob, _ = people
    monkeypatch.setattr(gossip, "RENEW_S", 0.0)
    said, announce = [], gossip.announce
    monkeypatch.setattr(gossip, "announce", lambda *words: said.append(made := announce(*words)) or made)
    shared(ann.start(), ann.repository())
    with bob.in_process():
        bob.git("clone", "-q", ann.url(), "work")
        bob.until("tiny", here=True)
        bob.megalfs.ok("repo", "remove", "tiny")
        for _ in range(2):
            said.clear()
            wait_until(lambda: sum(each.kind == "node" for each in said) > 4, "some ticks")
    assert {each.kind for each in said} == {"node"}


def added_again(ann, bob):
    """Bob has a copy of two bundles. Then Ann removes the repository, and shares it again."""
    shared(ann.start(), path := ann.repository())
    tip = ann.commit(path, "more.txt", "more")
    before = shared(ann, path)
    bob.start("--bootstrap-node", ann.bootstrap).until_commit("tiny", tip)
    ann.megalfs.ok("repo", "remove", "tiny")
    shared(ann, path)
    bob.megalfs.ok("repo", "sync", "tiny")
    return path, before


def test_a_copy_serves_a_repository_that_was_added_again(people):
    ann, bob, carol = people
    added_again(ann, bob)
    ann.stop()
    carol.start("--bootstrap-node", bob.bootstrap).until("tiny", seq=bob.repos()["tiny"]["seq"])
    carol.megalfs.ok("repo", "clone", "tiny")


@pytest.mark.parametrize("how", ["private", "removed"])
def test_a_copy_withdraws_the_bundles_of_earlier_states(people, how):
    ann, bob, _ = people
    path, before = added_again(ann, bob)
    if how == "private":
        shared(ann, path, "--reader", bob.key)
    bob.megalfs.ok("repo", "sync" if how == "private" else "remove", "tiny")
    assert [is_public(bob, each) for each in before.bundles] == [False, False]


@pytest.mark.parametrize("how", ["private", "removed"])
def test_a_fork_leaves_the_public_copy_served(people, how):
    ann, bob, carol = people
    theirs = shared(ann.start(), ann.repository())
    bob.start("--bootstrap-node", ann.bootstrap).until("tiny", here=True)
    bob.git("clone", "-q", ann.url(), "fork")
    ours = shared(bob, bob.directory / "fork", *(["--reader", bob.key] if how == "private" else []))
    assert ours.bundles == theirs.bundles
    if how == "removed":
        bob.megalfs.ok("repo", "remove", "fork")
    ann.stop()
    carol.start("--bootstrap-node", bob.bootstrap).until("tiny", seq=1)
    carol.megalfs.ok("repo", "clone", "tiny")


def test_patch_merge_does_not_bring_back_a_removed_commit(people):
    ann, bob, _ = people
    removed = ann.commit(path := ann.repository(), "password", "password")
    shared(ann.start(), path)
    bob.git("clone", "-q", ann.url(), work := bob.directory / "work")
    tip = bob.commit(work, "fix.txt", "fix")
    short = bob.megalfs.ok("patch", "open", cwd=work).out.strip()
    ann.git("reset", "-q", "--hard", "HEAD^", cwd=path)
    shared(ann, path)
    bob.start()
    wait_until(lambda: ann.git("cat-file", "-e", tip, cwd=path, ok=False).code == 0, "Ann has read the patch")
    ann.megalfs.run("patch", "merge", short, cwd=path)
    assert not ann.git("for-each-ref", "refs/patches", cwd=path).out
    assert removed not in ann.git("rev-list", "main", cwd=path).out


def mail_of(diff, head=""):
    return Note(
        "0" * 64, "0" * 64, 1, MAIL, (), f"From: a <a@b>\n{head}Subject: x\n\nx\n---\n\n{diff}", "0" * 128
    )


NEW_FILE = "diff --git a/copy b/copy\nnew file mode 100644\n"


@pytest.mark.parametrize(
    "body",
    ["Binary files /dev/null and b/copy differ\n", "GIT binary patch\nliteral 0\nHcmV?d00001\n\n"],
    ids=["no bytes", "other bytes"],
)
def test_a_mail_cannot_bring_back_a_removed_file(people, tmp_path, body):
    ann = people[0]
    base = ann.head(path := ann.repository())
    ann.commit(path, "password", "hunter2")
    blob = ann.head(path, "HEAD:password")
    ann.git("reset", "-q", "--hard", base, cwd=path)
    mail = mail_of(f"{NEW_FILE}index {'0' * 40}..{blob}\n{body}")
    key, ref = NodeKey.parse(ann.key), "refs/patches/1234567"
    row = Repo(id=RepoId.of(base, key), name="tiny", creator=key, path=str(path / ".git"))
    with suppress(MegalfsError):
        ends = bundle_mails(path / ".git", [mail], base, tmp_path / "bundle")
        take_patch(row, tmp_path / "bundle", PatchVersion(*ends), ref)
    assert patch_refs(row) == {}, ann.git("show", f"{ref}:copy", cwd=path).out


def test_merging_a_mail_does_not_bring_back_the_commit_that_it_names(people):
    ann, bob, _ = people
    base = ann.head(path := ann.repository())
    removed = ann.commit(path, "password", "password")
    ann.git("reset", "-q", "--hard", base, cwd=path)
    state = shared(ann.start(), path)
    mail = mail_of(f"{NEW_FILE}--- /dev/null\n+++ b/copy\n@@ -0,0 +1 @@\n+x\n")
    draft = Draft(MAIL, mail.content, (("t", "root"), ("commit", removed), ("parent-commit", base)))
    author = load_note_author(root_of(bob), root_of(bob).identity.load_or_create_key())
    with closing(Repos(root_of(ann))) as repos:
        note = repos.notes(repos.find(state.repo)).write(author, draft)
    ann.megalfs.run("patch", "merge", note.id[:8], cwd=path)
    assert removed not in ann.git("rev-list", "main", cwd=path).out


def test_a_mail_with_an_impossible_date_gets_the_date_of_its_note(people, tmp_path):
    path = people[0].repository()
    mail = mail_of(
        f"{NEW_FILE}--- /dev/null\n+++ b/copy\n@@ -0,0 +1 @@\n+x\n", "Date: 1 Jan 99999 00:00 +0000\n"
    )
    tip, _ = bundle_mails(path / ".git", [mail], people[0].head(path), tmp_path / "bundle")
    people[0].git("fetch", tmp_path / "bundle", cwd=path)
    assert people[0].git("log", "-1", "--format=%at", tip, cwd=path).out == "1\n"


def test_mails_add_change_and_delete_binary_files(people, tmp_path):
    ann, mails = people[0], []
    base = ann.head(path := ann.repository())
    for number, sizes in enumerate([(1, 50, 999), (3, 70)]):
        ann.git("rm", "-q", "--ignore-unmatch", "*.bin", cwd=path)
        for name, size in enumerate(sizes):
            (path / f"{name}.bin").write_bytes(b"\0" + Random(size).randbytes(size))
        ann.git("add", ".", cwd=path)
        ann.commit(path, "notes.txt", f"GIT binary patch\n{number}\n")
        mails.append(mail_of(ann.git("diff", "--binary", "HEAD^", cwd=path).out))
    tip, _ = bundle_mails(path / ".git", mails, base, tmp_path / "bundle")
    ann.git("fetch", tmp_path / "bundle", cwd=path)
    assert not ann.git("diff", "--stat", tip, cwd=path).out


def faults(node, repo):
    with closing(Repos(root_of(node))) as repos:
        return repos.nodes.faults(repo)


def test_fetch_after_discussing_blames_nobody(people):
    ann, bob, _ = people
    state = shared(ann.start(), path := ann.repository())
    for n in range(3):
        ann.commit(path, "x", str(n))
        shared(ann, path)
    bob.git("clone", "-q", ann.url(), "work")
    bob.megalfs.ok("issue", cwd=bob.directory / "work")
    report(ann, bob.start())
    bob.git("clone", "-q", ann.url(), "work2")
    bob.until("tiny", here=True)
    assert not faults(bob, state.repo)


def test_an_object_stream_ends_with_its_rights(people):
    ann, _, eve = people
    ann.commit(path := ann.repository(), "big", "x" * (8 << 20))
    shared(ann.start(), path, "--reader", eve.key)

    async def talk(stream):
        await asyncio.to_thread(ann.megalfs.ok, "repo", "forbid", "tiny", eve.key)
        await asyncio.sleep(ACCESS_CHECK_S)
        n = 0
        with suppress(MegalfsError):
            while f := await stream.receive():
                n += len(f)
        return n

    assert call(ann, eve, "object", ann.head(path, "HEAD:big"), talk) < 8 << 20


@pytest.mark.parametrize("is_private", [False, True])
def test_only_private_notes_wait_for_a_download(people, monkeypatch, is_private):
    """Bob cannot take Ann's new state while he downloads a bundle."""
    ann, bob, eve = people
    state = shared(ann.start(), path := ann.repository())
    held, verdicts = [], recorded_verdicts(monkeypatch)

    async def endless(*_):
        held.append(True)
        await asyncio.Event().wait()

    monkeypatch.setattr(BundleSources, "fetch", endless)
    with bob.in_process():
        bob.git("clone", "-q", ann.url(), "work")
        wait_until(lambda: held, "the download")
        ann.commit(path, "x", "x")
        shared(ann, path, *["--reader", bob.key] * is_private)
        if is_private:
            ann.megalfs.ok("issue", "new", "--repo", "tiny", "-m", "confidential")
            wait_until(lambda: verdicts.count(False) > 2, "some exchanges")
        else:
            report(ann, bob)
        assert (b"confidential" in notes_at(bob, eve, state.repo)) != is_private
