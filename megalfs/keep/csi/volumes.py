"""A pod's volume is a subscription at this machine's node, and a bind mount of the version that it pins.

The subscription has no expiry only while the volume is mounted. Before and afterwards it lasts for the grace time.
So a pod that is made again finds its model, and a volume that the kubelet forgets leaves nothing behind.
"""

import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import msgspec

from megalfs.engine.protocol.health import Kept
from megalfs.errors import TemporaryError, UsageError, error_class
from megalfs.keep.core.keep import parse_kept_name
from megalfs.keep.csi.binding import bind, is_mounted, unbind
from megalfs.keep.csi.rules import check_rules

log = logging.getLogger(__name__)

NAMESPACE = "csi.storage.k8s.io/pod.namespace"  # the kubelet sets it, whatever the pod says
WHO_CHARS = 36  # of a volume's id, which is `csi-` and a SHA-256
# The pod's events show progress only when a call ends, so the first one is short. The kubelet doubles its pause after
# each call, and gives one up after two minutes. A pod that is deleted waits for the running call.
FIRST_WAIT_S, WAIT_S = 5.0, 60.0
PAUSE_S = 0.2


class Volumes:
    """Mounts and releases volumes. Thread-safe; methods block, may be repeated, and raise MegalfsError."""

    def __init__(
        self,
        post: Callable[[object], object],
        rules: Path,
        *,
        grace_s: float,
        progress: Callable[[Kept], str],
    ) -> None:
        """
        Args:
            post: sends a request to the node's route of `keep`, and returns its list of names.
            progress: describes a name that is being fetched.
        """
        self._post = post
        self._rules = rules
        self._grace_s = grace_s
        self._progress = progress
        self._mounting = threading.Lock()

    def publish(
        self, volume: str, target: Path, attributes: Mapping[str, str], *, is_read_only: bool
    ) -> None:
        """Mounts a whole version. Raises TemporaryError, with the progress, while it is still arriving."""
        if is_mounted(target):  # a restarted kubelet asks again for its running pods
            return
        if not is_read_only:  # the runtime would make the container's mount writable
            raise UsageError("the volume needs readOnly: true beside its driver")
        if not attributes.get("name"):
            raise UsageError("the volume names no model", hint="add volumeAttributes: {name: NAME}")
        if NAMESPACE not in attributes:
            raise UsageError(
                "the kubelet names no namespace", hint="the CSIDriver needs podInfoOnMount: true"
            )
        name, who = parse_kept_name(attributes["name"]), volume[:WHO_CHARS]
        check_rules(self._rules, attributes[NAMESPACE], name)
        self._check_whole(self._wait_for(who, name))
        [kept] = self._ask(who, [name], for_s=None)
        try:
            self._check_whole(kept)
            with self._mounting:
                if not is_mounted(target):
                    bind(Path(kept.path), target)
        except BaseException:
            self._ask(who, [name], for_s=self._grace_s)
            raise
        if kept.stands_for:
            log.warning("%s is withdrawn, and stands for %s", kept.name, kept.stands_for)
        log.info("mounted %s for the namespace %s", kept.path, attributes[NAMESPACE])

    def unpublish(self, volume: str, target: Path) -> None:
        """Unmounts a volume. Its version stays for the grace time."""
        with self._mounting:
            unbind(target)
        who = volume[:WHO_CHARS]
        if names := [kept.name for kept in self._ask(who, [])]:
            self._ask(who, names, for_s=self._grace_s)
            log.info("released %s", ", ".join(names))

    def _wait_for(self, who: str, name: str) -> Kept:
        """Subscribes, and waits for a while unless the name is ready or has failed."""
        wait_s = WAIT_S if self._ask(who, []) else FIRST_WAIT_S
        end_s = time.monotonic() + wait_s
        # The subscription must outlast the kubelet's longest pause, or the fetch would begin anew.
        [kept] = self._ask(who, [name], for_s=self._grace_s + 4 * WAIT_S, again=True)
        while kept.state == "fetching" and (left_s := end_s - time.monotonic()) > 0:
            time.sleep(PAUSE_S)
            [kept] = self._ask(who, [name], poll=True, wait=left_s)
        return kept

    def _check_whole(self, kept: Kept) -> None:
        if kept.state == "failed":
            raise error_class(kept.code)(f"{kept.name}: {kept.why}")
        if kept.state != "ready":
            raise TemporaryError("; ".join(filter(None, [f"{kept.name}: {self._progress(kept)}", kept.why])))

    def _ask(
        self, who: str, names: Sequence[str], *, for_s: float | None = None, **more: object
    ) -> list[Kept]:
        """Subscribes to names, and returns their states. Without names, returns those of the subscriber."""
        until = None if for_s is None else time.time() + for_s  # noqa: TID251 - compared by the node
        body = {"who": who, "names": names, "until": until, "dir": "", "again": False, "wait": 0, **more}
        return msgspec.convert(self._post(body), list[Kept])
