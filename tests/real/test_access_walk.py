"""Random commands on a running node. After each, the readers of every blob are compared with a model.

A walk begins on a root of a release. In every other walk the machine is a member of a cluster, from the start or from a
random step on. A member ends its walk with a new secret, and then leaves or moves to another cluster.
"""

import secrets
import shutil
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha256
from pathlib import Path
from random import Random

import pytest
from askers import CAT, EVERYONE, NOBODY, Names, described, flags, key_of, readers
from helpers_lfs import Person, requires_git_lfs
from helpers_p2p import FAST
from last_version import FIRST, ROOT_2, SECOND, install
from processes import Running, ask, wait_until
from real.git.lfs.test_forge import ATTRIBUTES, cloned
from real.gitea import Gitea
from stand_in_hub import READER, StandInHub

NODE = ("node", "start", "--addr", "127.0.0.1:0")
FILES = ("a/x", "a/y", "a/sub/x", "b/x", "b/y")
LISTS = (("bob",), ("cat",), ("bob", "cat"), ("all",))


def is_below(file: str, path: str) -> bool:
    return f"{file}/".startswith(f"{path}/")


def named(names: tuple[str, ...]) -> Names:
    return EVERYONE if names == ("all",) else Names(names)


@dataclass
class Grant:
    blob: str
    names: Names
    is_sure: bool = True  # False where docs/security.md allows the node to withhold it
    is_said: bool | None = (
        False  # whether a word has opened it for a member too; None if the node may say either
    )


@dataclass
class Model:
    """The rule of docs/security.md. A grant belongs to a file, and to the path or source that gave it."""

    disk: dict[str, str] = field(default_factory=dict)  # the blob of each file
    lists: dict[str, Names] = field(default_factory=dict)
    grants: dict[tuple[str, str], Grant] = field(default_factory=dict)
    left_out: set[str] = field(default_factory=set)
    were_private: set[str] = field(default_factory=set)
    closed_by: dict[str, str] = field(default_factory=dict)  # the single file that made a blob private
    is_member: bool = False
    opened: set[str] = field(default_factory=set)  # the paths that ever had `--reader all`

    def above(self, path: str, *, skips_opened: bool = False) -> str:
        """The nearest path with a list, if that is private."""
        paths = [
            x
            for x, keys in self.lists.items()
            if is_below(path, x) and not (skips_opened and keys == EVERYONE)
        ]
        nearest = max(paths, key=len, default="")
        return nearest if self.lists.get(nearest) != EVERYONE else ""

    def readers(self, blob: str, *, is_sure: bool, is_member: bool = False) -> Names:
        """The askers that must get a blob, or those that may."""
        found = NOBODY
        for (file, source), grant in self.grants.items():
            if grant.blob == blob == self.disk.get(file) and (grant.is_sure or not is_sure):
                names = grant.names & self.lists.get(
                    self.above(file) if grant.names == EVERYONE else source, EVERYONE
                )
                is_said = not is_sure if grant.is_said is None else grant.is_said
                is_closed = blob in self.closed_by or (is_member and not is_said)
                found |= NOBODY if names == EVERYONE and is_closed else names
        return found

    def give(
        self, file: str, source: str, names: Names, *, is_sure: bool = True, is_said: bool | None = False
    ) -> None:
        self.grants[file, source] = Grant(blob := self.disk[file], names, is_sure, is_said)
        self.were_private |= {blob} if names != EVERYONE else set()

    def change(self, file: str, blob: str | None) -> None:
        """The node may forget a file that has changed, even if its bytes return."""
        self.closed_by = {each: by for each, by in self.closed_by.items() if by != file}
        for (path, _), grant in self.grants.items():
            grant.is_sure &= path != file
        self.disk = {each: held for each, held in (self.disk | {file: blob}).items() if held}

    def close_below(self, path: str) -> None:
        """Forgets the paths that were opened."""
        self.lists = {x: keys for x, keys in self.lists.items() if keys != EVERYONE or not is_below(x, path)}

    def publish(self, path: str, names: Names, files: list[str]) -> None:
        self.opened |= {path} if names == EVERYONE else set()
        if names and names != EVERYONE:
            self.close_below(path)
        self.lists |= {path: names} if names and (names != EVERYONE or self.above(path)) else {}
        for (file, _), grant in self.grants.items():  # earlier versions gain no reader
            grant.is_sure &= not names or file in files or not is_below(file, path)
        for file in files:
            blob = self.disk[file]
            private = {self.above(each, skips_opened=names != EVERYONE) for each in (file, path)} - {""}
            for source in private:
                self.give(file, source, self.lists[source])
            if file in private:
                for grant in self.grants.values():
                    grant.is_sure &= (grant.blob, grant.names) != (blob, EVERYONE)
                self.closed_by |= {blob: file} if file == path and names else {}
            elif not private and names:
                self.closed_by.pop(blob, None)
                self.give(file, "", EVERYONE, is_said=True)
            elif not private and self.grants.get((file, ""), Grant("", NOBODY)).blob != blob:
                is_open = self.readers(blob, is_sure=False) == EVERYONE
                if is_open or not self.readers(blob, is_sure=True):
                    self.give(file, "", EVERYONE, is_sure=blob not in self.were_private)
            if (
                not names
                and path in self.opened
                and (grant := self.grants.get((file, "")))
                and not grant.is_said
            ):
                grant.is_said = None

    def unpublish(self, path: str) -> None:
        self.left_out.add(path)
        self.grants = {key: grant for key, grant in self.grants.items() if not is_below(key[0], path)}
        self.closed_by = {blob: by for blob, by in self.closed_by.items() if not is_below(by, path)}


class Walk:
    """Ann's commands. Each one is applied to her root and to the model."""

    def __init__(self, directory: Path, seed: int, hub: StandInHub, gitea: Gitea) -> None:
        self.random, self.hub, self.model = Random(seed), hub, Model()
        self.ann = Person(directory / "ann", FAST | {"MEGALFS_HUB_UPSTREAM": hub.url, "HF_TOKEN": READER})
        self.gitea, self.directory = gitea, directory
        self.forges: dict[str, tuple[Path, list[str]]] = {}  # the clone and the blobs of each repository
        self.source = Person(directory / "source")
        self.node: Running | None = None
        self.blobs: dict[str, bytes] = {}
        self.steps: list[str] = []
        self.gated: set[str] = set()
        self.of_name: tuple[str, ...] = ()
        (secret := directory / "secret").write_text(self.random.randbytes(32).hex())
        self.cluster = {"MEGALFS_CLUSTER_SECRET": str(secret)}
        self.repositories: dict[str, str] = {}  # the bundle of each, by its large file

    def close(self) -> None:
        self.ann.close()
        self.source.close()

    def new_source(self, release: Path | None = None) -> None:
        """Starts the node that Ann pulls from. A node of 0.1.0 needs one of its own release."""
        self.source.close()
        of_release = (
            {"PYTHONPATH": str(release), "PATH": f"{release}/bin:{self.ann.environ['PATH']}"}
            if release
            else {}
        )
        self.source = Person(self.directory / f"source-{bool(release)}", of_release).install()
        self.source_node = self.source.serve(*NODE)

    def restart(self, environ: dict[str, str]) -> None:
        self.stop()
        self.ann.environ = environ
        self.node = self.ann.serve(*NODE)

    def stop(self) -> None:
        if self.node:
            self.node.stop()

    def type(self, *words: object) -> None:
        self.steps.append(" ".join(map(str, words)))
        self.ann.ok(*words)

    def label(self, content: bytes) -> str:
        label = next((x for x, each in self.blobs.items() if each == content), f"blob{len(self.blobs)}")
        self.blobs[label] = content
        return label

    def new_blob(self) -> str:
        return self.label(self.random.randbytes(self.random.choice((300, 80_000, 1_200_000))))

    def arrived(self, blob: str, names: Names, *, is_said: bool | None = False) -> None:
        self.model.change(blob, blob)
        self.model.give(blob, "source", names, is_said=is_said)

    # Paths.

    def put(self, file: str, blob: str) -> None:
        self.steps.append(f"{file} = {blob}")
        (path := self.ann.directory / file).parent.mkdir(parents=True, exist_ok=True)
        path.unlink(missing_ok=True)
        path.write_bytes(self.blobs[blob])
        self.model.change(file, blob)

    def edit(self) -> None:
        self.put(self.random.choice(FILES), self.new_blob())

    def copy(self) -> None:
        blobs = [blob for file, blob in self.model.disk.items() if "#" not in file]
        self.put(self.random.choice(FILES), self.random.choice(blobs))

    def move(self) -> None:
        old = self.random.choice([each for each in FILES if each in self.model.disk])
        new = self.random.choice([each for each in FILES if each != old])
        self.steps.append(f"mv {old} {new}")
        shutil.move(self.ann.directory / old, self.ann.directory / new)
        self.model.change(new, self.model.disk[old])
        self.model.change(old, None)

    def some_path(self) -> str:
        paths = ("a", "a", "b", "b", "a/sub", *FILES)
        files = self.model.disk.keys() & FILES
        return self.random.choice([x for x in paths if any(is_below(file, x) for file in files)])

    def publish(self, path: str = "") -> None:
        """A directory's list of files counts as a further file in it."""
        model, path, names = self.model, path or self.some_path(), self.random.choice(((), (), *LISTS))
        done = self.ann.run("publish", path, *flags(*names), "--json")
        self.steps.append(f"publish {path} {names}")
        model.left_out.discard(path)
        left_out = [each for each in model.left_out if is_below(each, path)]
        files = [x for x in FILES if x in model.disk and is_below(x, path)]
        files = [x for x in files if not any(is_below(x, each) for each in left_out)]
        if done.code:
            assert not files, done.err
            return
        if path not in FILES:
            tree = self.label((self.ann.root / "blobs" / str(done.records[0]["oid"])).read_bytes())
            self.steps.append(f"  its list is {tree}")
            files.append(f"{path}/#{tree}")
            model.disk[files[-1]] = tree
        model.publish(path, named(names), files)

    def unpublish(self) -> None:
        done = self.ann.run("unpublish", path := self.some_path())
        self.steps.append(f"unpublish {path}: {done.code}")
        assert done.code in {0, 3}, done.err
        if not done.code:
            self.model.unpublish(path)

    def next_version(self) -> None:
        """Publishes a new path under one name."""
        blob, names = self.new_blob(), self.random.choice(((), (), *LISTS))
        (self.ann.directory / blob).write_bytes(self.blobs[blob])
        self.type("publish", blob, "--name", "tuned", *flags(*names))
        self.of_name = names or self.of_name
        self.arrived(blob, named(self.of_name or ("all",)), is_said=bool(self.of_name))

    # The cluster.

    def join(self) -> None:
        self.steps.append("join")
        self.model.is_member = True
        self.restart(self.ann.environ | self.cluster)

    def held(self) -> set[str]:
        grants = self.model.grants.items()
        return {each.blob for (file, _), each in grants if each.is_sure and "#" not in file} & set(
            self.model.disk.values()
        )

    def pulled_with(self, secret: str, blobs: set[str]) -> set[str]:
        """Those of the blobs that a new machine with a secret gets."""
        assert self.node
        (file := self.directory / f"secret-{secrets.token_hex(4)}").write_text(secret)
        oids = [sha256(self.blobs[blob]).hexdigest() for blob in blobs]
        with closing(Person(file.with_suffix(".machine"), {"MEGALFS_CLUSTER_SECRET": str(file)})) as member:
            member.run("pull", *oids, "--peer", self.node.address, "--wait-peers", "1", "-o", "got/")
        got = {each.read_bytes() for each in (member.directory / "got").rglob("*") if each.is_file()}
        return {blob for blob in blobs if self.blobs[blob] in got}

    def change_members(self, *, moves: bool) -> None:
        """Members get every file, and former or later ones only the public files."""
        file, held = Path(self.cluster["MEGALFS_CLUSTER_SECRET"]), self.held()
        closed = {x for x in held if self.model.readers(x, is_sure=False, is_member=True) != EVERYONE}
        old, new, other = file.read_text(), secrets.token_hex(32), secrets.token_hex(32)
        assert self.pulled_with(old, held) == held
        file.write_text(new)
        self.restart(self.ann.environ)
        assert (self.pulled_with(old, closed), self.pulled_with(new, held)) == (set(), held)

        if moves:
            (ticket := self.directory / "ticket").write_text(
                f"megalfs-cluster:{other},tracker=http://127.0.0.1:9"
            )
            self.type("cluster", "join", "--force", ticket)
        else:
            self.type("cluster", "leave")
        self.restart({key: value for key, value in self.ann.environ.items() if key not in self.cluster})
        self.check()
        assert self.pulled_with(other if moves else new, closed) == set()
        if moves:
            self.put("again", blob := min(closed))
            self.type("publish", "again")
            assert self.pulled_with(other, closed) == {blob}

    # Copies and models.

    def pull(self, *more: str) -> None:
        blob, names = self.new_blob(), self.random.choice(LISTS)
        (self.source.directory / blob).write_bytes(self.blobs[blob])
        ann = [] if names == ("all",) else ["--reader", self.ann.ok("auth", "show", "-q").out.strip()]
        link = self.source.ok("publish", blob, *ann, *flags(*names)).out.strip()
        self.type("pull", link, "--peer", self.source_node.address, *more)
        self.arrived(blob, NOBODY if more else named(names))

    def pull_unshared(self) -> None:
        self.pull("--no-share")
        self.model.grants.popitem()  # another file with these bytes may be published

    def pull_model(self) -> None:
        blob, is_gated = self.new_blob(), self.random.random() < 0.7
        self.hub.add(f"acme/{blob}", {"w.bin": self.blobs[blob]}, is_gated=is_gated)
        self.type("pull", f"hf://acme/{blob}")
        self.gated |= {blob} if is_gated else set()
        self.arrived(blob, NOBODY if is_gated else EVERYONE, is_said=True)

    # Repositories.

    def repo_flags(self, names: tuple[str, ...]) -> list[str]:
        return [
            *flags(*names),
            *(() if names == ("all",) else ("--reader", str(self.source_node.ready["key"]))),
        ]

    def share(self) -> None:
        """Shares a new repository. A clone makes the node take in its large file."""
        assert self.node
        blob, names = self.new_blob(), self.random.choice(LISTS)
        self.ann.git("init", "-q", work := self.ann.directory / blob)
        (work / ".gitattributes").write_text("*.bin filter=lfs diff=lfs merge=lfs -text\n")
        self.ann.commit(work, {"w.bin": self.blobs[blob]})
        bundles = self.ann.root / "repos" / "bundles"
        before = set(bundles.glob("*.bundle"))
        self.type("repo", "add", "--path", work, *self.repo_flags(names))
        wait_until(lambda: set(bundles.glob("*.bundle")) > before, "the node has made a bundle")
        ready = self.node.ready
        self.source.git("clone", f"p2p://{ready['key']}/{blob}.git?addr=127.0.0.1:{ready['link_port']}")
        [bundle] = set(bundles.glob("*.bundle")) - before
        self.repositories[blob] = self.label(bundle.read_bytes())
        for each in (blob, self.repositories[blob]):
            self.arrived(each, named(names), is_said=True)

    def forbid(self) -> None:
        """Takes a reader from a private repository."""
        for blob, bundle in self.repositories.items():
            if NOBODY < (names := self.model.grants[blob, "source"].names) < EVERYONE:
                self.type("repo", "forbid", blob, key_of(min(names)))
                for each in (blob, bundle):
                    self.arrived(each, names - {min(names)})
                return

    def remove(self) -> None:
        """The large file keeps its readers."""
        blob, bundle = self.repositories.popitem()
        self.type("repo", "remove", blob)
        self.model.change(bundle, None)

    # Forges.

    def push_to_forge(self) -> None:
        is_private, name = self.random.random() < 0.6, f"walk-{secrets.token_hex(4)}"
        work = cloned(self.ann, self.gitea.new_repository(name, is_private=is_private))
        self.ann.install().commit(work, {".gitattributes": ATTRIBUTES})
        self.ann.ok("lfs", "init-repo", cwd=work)
        self.forges[name] = (work, [])
        self.push(name, is_private=is_private)

    def turn_forge(self) -> None:
        """A repository turns private or public. The node learns that at the next push."""
        name, is_private = self.random.choice(list(self.forges)), self.random.random() < 0.5
        self.gitea.api("PATCH", f"/repos/{self.gitea.user}/{name}", private=is_private)
        self.push(name, is_private=is_private)

    def push(self, name: str, *, is_private: bool) -> None:
        work, blobs = self.forges[name]
        blobs.append(blob := self.new_blob())
        self.steps.append(f"push {blob} to {name}, private: {is_private}")
        self.ann.commit(work, {f"{blob}.bin": self.blobs[blob]})
        self.ann.git("push", "-q", "origin", "main", cwd=work)
        for each in blobs:
            self.arrived(each, NOBODY if is_private else EVERYONE)

    # The comparison.

    def faults(self) -> Iterator[str]:
        assert self.node
        model, address = self.model, self.node.address
        of = partial(model.readers, is_member=model.is_member)
        for blob, names in readers(address, self.blobs).items():
            if leaked := names - of(blob, is_sure=False):
                yield f"{blob} leaks to {sorted(leaked)}"
            if refused := of(blob, is_sure=True) - names:
                yield f"{blob} is kept from {sorted(refused)}"
        opened = {x.blob for x in model.grants.values() if x.names == EVERYONE and x.is_said is not False}
        told = {each["record"]["oid"] for each in ask(address, "/v1/names?name=tuned").json()}
        if told - {sha256(self.blobs[each]).hexdigest() for each in opened}:
            yield "the name leaks to a stranger who has guessed it"
        name, here = sorted(EVERYONE)[len(self.steps) % len(EVERYONE)], set(model.disk.values())
        closed = {x: self.blobs[x] for x in here if name not in of(x, is_sure=False)}
        yield from (f"a description of {blob} leaks to {name}" for blob in described(address, name, closed))

    def check(self) -> None:
        """A node may need a moment to hash a file or to sign a state. It has no such excuse for a leak."""
        faults: list[str] = []

        def agrees() -> bool:
            faults[:] = self.faults()
            assert not any("leaks" in each for each in faults)
            return not faults

        try:
            wait_until(agrees, "every reader is served", timeout_s=20)
        except AssertionError as error:
            error.add_note("\n".join([*self.steps, *faults]))
            raise


SEEDS = [*range(3), *(pytest.param(each, marks=pytest.mark.long) for each in range(3, 100))]


@requires_git_lfs
@pytest.mark.parametrize("seed", SEEDS)
def test_no_blob_leaks_and_no_reader_is_locked_out(seed: int, tmp_path: Path, gitea: Gitea) -> None:
    with StandInHub().running() as hub, closing(Walk(tmp_path, seed, hub, gitea)) as walk:
        new, release = dict(walk.ann.environ), (FIRST, SECOND, ROOT_2)[seed % 3]
        joins = ("never", "later", "first", "later")[seed % 4]
        new |= walk.cluster if joins == "first" else {}
        walk.model.is_member = joins == "first"
        walk.new_source(install(release))
        walk.restart(new | {"PYTHONPATH": str(install(release))})
        for file in FILES:
            walk.put(file, walk.new_blob())
        walk.publish("a")
        walk.publish("b")
        for step in (walk.pull, walk.pull_model, walk.share):
            step()
        for grant in walk.model.grants.values():  # the releases did not record every `--reader all`
            grant.is_said = grant.is_said and None
        if release == FIRST:
            walk.gated.clear()  # these follow `allow_keys` only after another pull; see docs/upgrades.md

        walk.new_source()
        walk.restart(new)
        walk.push_to_forge()
        walk.check()
        steps = [walk.edit, walk.unpublish, walk.copy, walk.move] * 3 + [walk.publish] * 14
        steps += [walk.pull, walk.pull_unshared, walk.pull_model, walk.share, walk.forbid, walk.remove]
        steps += [walk.push_to_forge, walk.turn_forge, walk.turn_forge]
        steps += [walk.next_version] * 4 + [walk.join] * (joins == "later")
        walk.random.shuffle(steps)
        for step in steps:
            step()
            walk.check()

        walk.restart(walk.ann.environ | {"MEGALFS_ALLOW_KEYS": key_of("cat")})
        assert walk.node
        gated = {blob: walk.blobs[blob] for blob in walk.gated}
        assert readers(walk.node.address, gated) == dict.fromkeys(gated, CAT)

        if walk.model.is_member:
            for blob in (*walk.repositories, *walk.repositories.values()):
                grant = walk.model.grants[blob, "source"]
                grant.is_sure &= grant.names != EVERYONE  # `allow_keys` has made the public ones private
            walk.restart({key: each for key, each in walk.ann.environ.items() if key != "MEGALFS_ALLOW_KEYS"})
            walk.change_members(moves=seed % 2 == 1)
