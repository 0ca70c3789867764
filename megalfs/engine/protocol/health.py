"""What a node reports about its machine: its problems, the names that it keeps, and their disk."""

from typing import Annotated, Literal

from msgspec import Meta, Struct
from msgspec.structs import replace

TROUBLE_CHARS_MAX = 1000
SERVER_CHARS_MAX = 255
SERVERS_MAX = 64  # of one name on one machine
type HookState = Literal["", "running", "failed"]

KEPT_VERSIONS = ".versions"  # in a directory of models, beside the links to them


class Trouble(Struct, frozen=True):
    """A problem of the machine itself, with a hint on how to fix it."""

    text: Annotated[str, Meta(max_length=TROUBLE_CHARS_MAX)]
    hint: Annotated[str, Meta(max_length=TROUBLE_CHARS_MAX)] = ""
    is_bad: bool = False

    def shortened(self) -> Trouble:
        """Cuts the texts to the length that trackers accept."""
        return replace(self, text=self.text[:TROUBLE_CHARS_MAX], hint=self.hint[:TROUBLE_CHARS_MAX])


class ByteSources(Struct, frozen=True):
    """Where the bytes of a version came from: origins such as the Hub, other nodes, or other files of the machine."""

    outside: int = 0
    neighbours: int = 0
    own_disk: int = 0


class ServerReport(Struct, frozen=True):
    """The program of a `megalfs run --restart`, or a failure of one that the machine remembers.

    Attributes:
        version: the first digits of its oid; "" until the first one is here.
        state: a server without `--ready` is only ever `running`. One of a channel is `stopped` if it has
            ended without a failure before it counted.
        counts: it is ready, or has run for long enough.
        why: it has failed.
    """

    version: Annotated[str, Meta(max_length=64)]
    state: Literal["starting", "running", "ready", "failed", "stopped"]
    counts: bool = False
    why: Annotated[str, Meta(max_length=SERVER_CHARS_MAX)] = ""


class Kept(Struct, frozen=True, kw_only=True):
    """The status of a name on one machine. Sizes are in bytes, and `rate` is in bytes per second.

    Attributes:
        seq, have: the newest known version, and the version that the name links to; 0 for none.
        key: the key that signs the followed name; "" if only pinned jobs subscribe to it.
        signers: the name's owner and the operator, if the machine follows both.
        why: why the name is not ready, or the local version is not the newest. `code` is the matching exit code.
        since: since when the local version may be outdated, in seconds since 1970; 0 if it is current.
        version, have_version: the first digits of the oids that belong to `seq` and `have`.
        hook: the state of `keep_hook` after the last switch; "" if it succeeded or none is set.
        waited: for how many seconds the version has been here, while the name's path waits for loads; else 0.
        stands_for: the main name, while the channel is not published.
        step: of the training that made the version which the machine has.
    """

    name: str
    path: str
    seq: int = 0
    have: int = 0
    key: str = ""
    state: Literal["ready", "fetching", "failed"] = "fetching"
    bytes: int = 0
    done: int = 0
    rate: int = 0
    why: str = ""
    code: int = 0
    since: int = 0
    version: str = ""
    hook: HookState = ""
    signers: Annotated[tuple[str, ...], Meta(max_length=2)] = ()
    have_version: str = ""
    sources: ByteSources = ByteSources()
    waited: int = 0
    stands_for: str = ""
    step: int | None = None
    servers: Annotated[tuple[ServerReport, ...], Meta(max_length=SERVERS_MAX)] = ()

    def answers_to(self, name: str) -> bool:
        """Whether this entry is `name`, or the channel that programs find under `name`."""
        main, _, channel = self.name.rpartition("@")
        return name == self.name or (name == main and "/" not in channel and self.path.endswith(f"/{name}"))


class Disk(Struct, frozen=True, kw_only=True):
    """The disk that holds the models. Sizes are in bytes; `ours` counts each file of the models once."""

    path: str
    total: int
    free: int
    ours: int


class Damage(Struct, frozen=True, kw_only=True):
    """The files of models and checkpoints that a disk has damaged: those that wait for a repair, and the repairs."""

    files: int = 0
    repairs: int = 0


class Keeping(Struct, frozen=True, kw_only=True):
    """The names that one machine keeps, and their disk.

    Attributes:
        private: the names of Hub models that are not known to be public.
    """

    kept: tuple[Kept, ...] = ()
    disk: Disk | None = None
    private: frozenset[str] = frozenset()
    damage: Damage = Damage()
