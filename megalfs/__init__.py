"""megalfs distributes large files through a verified swarm, from ordinary tools.

    import megalfs

    megalfs.publish("weights/").link          # as the command `megalfs publish`
    megalfs.pull("megalfs:...", "weights/")   # as `megalfs pull`
    with megalfs.Node("weights/") as node:    # as `megalfs seed`
        ...
    megalfs.snapshot_download("org/model")    # as `huggingface_hub.snapshot_download`
    megalfs.Publisher("policy")               # a trainer's weights, after each step
    megalfs.follow("policy")                  # their paths on a server
    megalfs.load(path, into=model)            # verified, into the memory of a GPU
    megalfs.Checkpoints("run7")               # a trainer's checkpoints, without shared storage
    megalfs.dcp.Writer("run7")                # storage for torch's distributed checkpoints

`pull_async` and `publish_async` are for programs with an event loop. Errors derive from `MegalfsError`. Names that are
not in `__all__` may change in any release.

Read `api/` first. `engine/` moves and proves the bytes, `cli/` has the commands, and each other folder has one
feature. Section 1 of DESIGN.md lists them all.
"""

from megalfs.errors import (
    BusyError,
    CancelledByUserError,
    ConfigError,
    IntegrityError,
    MegalfsError,
    NotAuthorisedError,
    NotFoundError,
    OriginRefusedError,
    PartialError,
    PolicyError,
    ProtocolError,
    SpaceError,
    StoreError,
    TemporaryError,
    UsageError,
)
from megalfs.version import __version__

TYPE_CHECKING = False  # as in `typing`, which takes longer to import than this module
if TYPE_CHECKING:
    from megalfs.api.hub_downloads import (
        Tensors,
        hf_hub_download,
        hf_hub_download_async,
        safe_open,
        snapshot_download,
        snapshot_download_async,
    )
    from megalfs.api.node import Node
    from megalfs.api.publishing import publish, publish_async, unpublish
    from megalfs.api.pulling import pull, pull_async
    from megalfs.checkpoints.directories import Checkpoints
    from megalfs.engine.protocol.tally import Snapshot
    from megalfs.engine.publish.publishing import PublishedLink
    from megalfs.engine.pull.request import PulledFile, PullSummary
    from megalfs.loading.load import load, tensors
    from megalfs.training.following import follow
    from megalfs.training.publisher import Publisher

__all__ = [
    "BusyError",
    "CancelledByUserError",
    "Checkpoints",
    "ConfigError",
    "IntegrityError",
    "MegalfsError",
    "Node",
    "NotAuthorisedError",
    "NotFoundError",
    "OriginRefusedError",
    "PartialError",
    "PolicyError",
    "ProtocolError",
    "PublishedLink",
    "Publisher",
    "PullSummary",
    "PulledFile",
    "Snapshot",
    "SpaceError",
    "StoreError",
    "TemporaryError",
    "Tensors",
    "UsageError",
    "__version__",
    "follow",
    "hf_hub_download",
    "hf_hub_download_async",
    "load",
    "publish",
    "publish_async",
    "pull",
    "pull_async",
    "safe_open",
    "snapshot_download",
    "snapshot_download_async",
    "tensors",
    "unpublish",
]


# Where the other names are. A module is imported at its first use, since each takes over a millisecond.
_MODULES = {
    "api.hub_downloads": (
        "Tensors",
        "hf_hub_download",
        "hf_hub_download_async",
        "safe_open",
        "snapshot_download",
        "snapshot_download_async",
    ),
    "api.node": ("Node",),
    "api.publishing": ("publish", "publish_async", "unpublish"),
    "api.pulling": ("pull", "pull_async"),
    "checkpoints.directories": ("Checkpoints",),
    "engine.protocol.tally": ("Snapshot",),
    "engine.publish.publishing": ("PublishedLink",),
    "engine.pull.request": ("PulledFile", "PullSummary"),
    "loading.load": ("load", "tensors"),
    "training.following": ("follow",),
    "training.publisher": ("Publisher",),
}


def __getattr__(name: str) -> object:
    from importlib import import_module

    if name == "dcp":
        return import_module("megalfs.dcp")
    for module, names in _MODULES.items():
        if name in names:
            return getattr(import_module(f"megalfs.{module}"), name)
    raise AttributeError(f"module 'megalfs' has no attribute {name!r}")


def __dir__() -> list[str]:
    return __all__
