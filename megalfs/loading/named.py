"""Fetches a name's version for one load, as `megalfs run` does for one program."""

import logging
import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from megalfs.api.arguments import Texts, listed, listed_keys
from megalfs.engine.disk.files import nonce
from megalfs.errors import error_class
from megalfs.keep.core.keep import parse_kept_name
from megalfs.keep.core.lease import FollowRequest
from megalfs.loading.files import StrPath
from megalfs.training.following import Lease
from megalfs.training.node import KeepingNode

log = logging.getLogger(__name__)

ASK_S = 0.5


@contextmanager
def version_of(name: str, *, peer: Texts, tracker: Texts, key: Texts, root: StrPath | None) -> Iterator[Path]:
    """The path of the version, which stays for the block. Raises the node's error if none is here or will come."""
    node = KeepingNode(tracker=tracker, root=root)
    sources = node.add_sources(listed(peer), listed(tracker), listed_keys(key))
    request = FollowRequest(name=parse_kept_name(name), who=f"load-{os.getpid()}-{nonce()}", stays=True)
    with closing(Lease(request, root, node, sources)) as lease:
        while (answer := lease.move(ASK_S, is_quiet=True)) is None:
            if lease.state.state == "failed":
                raise error_class(lease.state.code)(f"{lease.state.name}: {lease.state.why}")
        path = Path(answer.path)
        if lease.state.why:
            log.warning("%s: %s; loading the version %s, which is here", name, lease.state.why, path.name)
        lease.stay()
        yield path
