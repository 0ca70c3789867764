"""Remembers that a root is a cluster member's, and what it keeps from that cluster. `joining.py` changes that.

Settings and secrets:

- Without the cluster's settings, a command on a member's root uses the running node, and `pull` reads that node's
  settings file. If no node runs, `publish`, `seed` and `node start` refuse, and name the settings file.
- Under other settings than a member's own, `cluster init` refuses. So do `join` and the node's commands if those
  settings name another cluster.
- The secret's file has one secret on each line, the newest first. Each counts until `cluster end-old-secret`. A
  node takes a new one within seconds. One that you delete ends at the node's next start or reload.
- A member that learns late of a secret's end forgets the versions that other machines have told it since then. It
  asks the members for them again.
"""

import os
from contextlib import suppress
from hashlib import sha256
from typing import TYPE_CHECKING

from msgspec import Struct, ValidationError, convert, json

from megalfs import on_disk
from megalfs.engine.disk.files import write_atomic
from megalfs.engine.disk.json_files import read_json
from megalfs.engine.disk.key_log import key_log
from megalfs.engine.disk.os_errors import map_os_errors, optional_file
from megalfs.engine.disk.syncs import fsync_dir
from megalfs.engine.formats.ids import Oid
from megalfs.errors import MegalfsError

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from megalfs.engine.store.root import Root

MEMBER_FILE = "member"
ENDED_FILE = "ended-secrets"  # a fingerprint on each line
DEPARTURES_FILE = "departures"
FORMER_LOG = "former-blobs"


def repository_mark(repo: object) -> Oid:
    """Stands for a repository among the blobs of a former cluster."""
    return Oid(sha256(f"megalfs repository {repo}".encode()).digest())


class Joined(Struct, frozen=True):
    """The content of MEMBER_FILE. Release 0.3.0 left it empty.

    Attributes:
        cluster: an id that outlasts a new secret; "" if no ticket has written the secret's file.
        source: the settings file or the variable that has last named the secret.
    """

    cluster: str = ""
    source: str = ""


class Membership:
    """One for each store. Methods block."""

    def __init__(self, root: Root) -> None:
        self._path = root.host / MEMBER_FILE
        self._former = key_log(root.host, FORMER_LOG)
        self._has_joined = False  # also on a disk that is full or read-only

    @property
    def is_member(self) -> bool:
        """Whether this process has a cluster secret, or an earlier one had and the root has not left since."""
        return self._has_joined or on_disk.exists(self._path)

    def ended(self) -> frozenset[str]:
        """The fingerprints of the secrets that an operator has ended. They outlast that operator's key."""
        with optional_file(path := self._path.with_name(ENDED_FILE)):
            return frozenset(path.read_text(errors="replace").split())
        return frozenset()

    def end_secrets(self, fingerprints: Iterable[str]) -> None:
        """Adds to `ended`."""
        if (ended := (before := self.ended()).union(fingerprints)) != before:
            with map_os_errors(f"cannot write {str(path := self._path.with_name(ENDED_FILE))!r}"):
                write_atomic(path, "\n".join(sorted(ended)).encode(), durable=True)

    def joined(self) -> Joined:
        """What the root has noted about its cluster."""
        with suppress(ValidationError):
            return convert(read_json(self._path) or {}, Joined)
        return Joined()

    def join(self, joined: Joined | None = None) -> None:
        """Closes the files that were published or pulled without readers, and later ones."""
        if not self.is_member or joined not in {None, self.joined()}:
            with suppress(OSError, MegalfsError):
                write_atomic(self._path, json.encode(joined or Joined()), durable=True)
        self._has_joined = True

    def departures(self) -> int:
        """How many clusters this root has left. Whoever stores a cluster's orders notices a move by it."""
        with optional_file(path := self._path.with_name(DEPARTURES_FILE)):
            return path.stat().st_size
        return 0

    def note_departure(self) -> None:
        """Adds one to `departures`."""
        with map_os_errors(f"cannot write {str(path := self._path.with_name(DEPARTURES_FILE))!r}"):
            write_atomic(path, b"\n" * (self.departures() + 1), durable=True)

    def of_former_cluster(self, oids: Iterable[Oid]) -> set[Oid]:
        """Those of the blobs for which the members count as strangers."""
        words = self._former.read()
        return {oid for oid in oids if words.get(str(oid))} if words else set()

    def withhold(self, oids: Collection[Oid]) -> None:
        """Marks blobs as a former cluster's."""
        with map_os_errors(f"cannot write {str(self._former.path)!r}"):
            self._former.put_all((str(oid), "1") for oid in oids)
            if oids:
                with self._former.path.open("rb") as file:
                    os.fsync(file.fileno())

    def release(self, oids: Iterable[Oid]) -> None:
        """Undoes `withhold`, for blobs that are published again."""
        with map_os_errors(f"cannot write {str(self._former.path)!r}"):
            self._former.put_all((str(oid), "") for oid in self.of_former_cluster(oids))

    def end(self) -> None:
        """Lets later publications be public. `BlobAccess.leave_cluster` first closes the present files for good."""
        with map_os_errors(f"cannot remove {str(self._path)!r}"):
            self._path.unlink(missing_ok=True)
            fsync_dir(self._path.parent)
        self._has_joined = False
