"""`Publisher` publishes a trainer's weights after each step."""
# ruff: noqa: TID251 - it compares the clock with the times of files

import os
import time
import warnings
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, Self, overload

import msgspec

from megalfs.api.arguments import (
    Texts,
    listed,
    listed_keys,
    path_of,
    readers_of,
    root_of,
    seconds_of,
    settings_with,
    store_of,
)
from megalfs.devices.staging import StagingBuffer, copied
from megalfs.devices.values import Values
from megalfs.engine.cluster.signers import signer_for
from megalfs.engine.formats.state_dict import cast_types, describe, parse_dtype, step_files
from megalfs.engine.net.retries import Patience, Retries
from megalfs.engine.node.local_node import post_node, running_node
from megalfs.engine.protocol.names import parse_name
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.engine.protocol.remarks import parse_message, parse_step
from megalfs.engine.publish.live import hand_snapshots
from megalfs.engine.publish.name_readers import readers_of_name
from megalfs.engine.publish.publishing import PublishedLink, publish_link
from megalfs.engine.publish.staged_step import StagedStep, staging
from megalfs.engine.store.root import Root
from megalfs.engine.store.snapshots import NEXT, directory_of, locked, snapshots_in
from megalfs.errors import MegalfsError, TemporaryError, UsageError
from megalfs.fleet.receivers import Followers
from megalfs.keep.core.lease import BEHIND_PATH, LastStep
from megalfs.syntax.hostport import HostPort
from megalfs.training.contents import StepContents
from megalfs.training.ending import Background
from megalfs.training.models import StepWeights, is_sharded, weights_of
from megalfs.training.node import KeepingNode

if TYPE_CHECKING:
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.naming import Signer
    from megalfs.syntax.node_key import NodeKey
    from megalfs.training.sharded import Ranks


StrPath = str | os.PathLike[str]
_Publish = Callable[[], PublishedLink]  # the rest of a push, once the tensors are copied

QUIET_S = 5.0  # a server that has missed the hint of a new step polls every 4 s
BEHIND_S = 0.5  # each look asks the tracker for its fleet
SHOWN_MAX = 8


class _Push(msgspec.Struct, frozen=True):
    """The arguments of one `push`, not checked yet."""

    source: Any
    reader: Texts
    dtype: object
    step: int | None
    message: str
    checks: bool
    buffer: StagingBuffer | None  # for a push that does not wait


class Publisher:
    """Publishes a trainer's weights under a name after each step; as `megalfs publish --name NAME --live`.

        with megalfs.Publisher("policy") as publisher:
            publisher.push(model)

    Attributes:
        address, key: of the node that serves the steps. Servers need them as `peer` and `key`.
    """

    def __init__(
        self,
        name: str,
        *,
        files: StrPath | Iterable[StrPath] = (),
        reader: Texts = (),
        shared: bool = False,
        tracker: Texts = (),
        listen: str | None = None,
        advertise: str | None = None,
        limit_up: int | str | None = None,
        linger: float | str = 60.0,
        root: StrPath | None = None,
    ) -> None:
        """
        Args:
            files: published beside the weights in every version, such as `config.json`. A directory stands for all
                files below it, except for hidden ones and weights. The weights in it are the *start model*.
            reader: the keys that may read the steps besides the cluster, or "all". By default they are those of the
                last step. Without readers and without a cluster, no other machine gets a step, and `push` warns.
            shared: in a cluster, any member may move a name that this begins, so a job can go on from other machines.
                Any member can then change what the servers load.
            linger: how long `close` waits at most for the machines that follow the name.
            tracker, listen, advertise, limit_up: as for `Node`.
        """
        self.name = parse_name(name)
        self.address = self.key = ""
        self._files = [path_of(each) for each in ([files] if isinstance(files, str | os.PathLike) else files)]
        self._readers = listed_keys(reader)
        self._linger_s = seconds_of(linger)
        self._root = Root.open(root_of(root), create=True)
        self._node = KeepingNode(
            tracker=tracker, listen=listen, advertise=advertise, limit_up=limit_up, root=self._root.path
        )
        self._signer = signer_for(settings_with(trackers=listed(tracker) or None), shares=shared)
        self._buffer = StagingBuffer()
        self._pushed_at = 0.0
        self._pending: Background[PublishedLink] | None = None
        self._failure: BaseException | None = None  # of the last step, if it ran in the background
        self._last: LastStep | None = None
        self._ranks: Ranks | None = None
        self._is_leader = True  # of the ranks on this root

    def start(self) -> Self:
        """Starts serving, unless a node of this root does that already. `with` and `push` call it."""
        if not self.key:
            with locked(directory_of(self._root, self.name), "start"):  # other ranks may have this root
                self._node.yield_port(self._root)
                self._node.start()
            with store_of(self._root) as store:  # servers may lack the last step of an earlier run
                hand_snapshots(store, self.name)
            self.address, self.key = self._node.address, self._node.key
        return self

    @overload
    def push(
        self,
        state_dict: Any,
        *,
        reader: Texts = (),
        dtype: object = None,
        step: int | None = None,
        message: str = "",
        check: bool = True,
        wait: Literal[True] = True,
    ) -> PublishedLink: ...

    @overload
    def push(
        self,
        state_dict: Any,
        *,
        reader: Texts = (),
        dtype: object = None,
        step: int | None = None,
        message: str = "",
        check: bool = True,
        wait: Literal[False],
    ) -> Future[PublishedLink]: ...

    def push(
        self,
        state_dict: Any,
        *,
        reader: Texts = (),
        dtype: object = None,
        step: int | None = None,
        message: str = "",
        check: bool = True,
        wait: bool = True,
    ) -> PublishedLink | Future[PublishedLink]:
        """Writes a model's tensors as safetensors, and publishes them as the name's next version.

        Up to 5 GB go into `model.safetensors`, and more into shards of 1 GB with an index. The tensors may change
        as soon as it returns. It does not wait for receivers.

        With DTensors, every rank of the job must call it. Each rank writes some whole tensors on its own machine, and
        all ranks return the same version, or raise. Rank 0 signs it, and its `files` and readers count.

        Args:
            state_dict: a model of transformers or peft, which gets the names of its `save_pretrained`; or a dict of
                tensors of torch or numpy.
            reader: replaces the readers from this step on.
            dtype: floating-point tensors are published as this type, such as `torch.bfloat16` or "bfloat16".
                Scales stay as they are, and so do tensors that the start model keeps in a wider type than its others.
            step, message: `versions` shows them, and `NAME@step-N` names the version.
            check: with False, a dict is published also if it differs from the start model, or has names of peft.
            wait: with False, it returns a future once the tensors are copied into a buffer, which stays until `close`.
                The next `push` and `close` wait for that step. Its failure is logged, and `close` raises it unless a
                later step was pushed. Without `close`, the process waits for it, and exits with 1 if it fails.

        Raises:
            UsageError: a tensor cannot be written, or no server would load the dict. The last version stays.
        """
        stage = self._stage_shards if is_sharded(state_dict) else self._stage
        push = _Push(state_dict, reader, dtype, step, message, check, None if wait else self._buffer)
        publish = partial(self._publish, stage(push))
        self._failure = None
        keys = listed_keys(reader) or self._readers
        if wait:
            published = publish()
            self._readers = keys
            return published
        self._readers = keys
        self._pending = Background(publish, failure=f"a step of {self.name} is not published")
        return self._pending.done

    def _stage(self, push: _Push) -> _Publish:
        weights, signer = weights_of(push.source), self._signer_of(push)
        dtype, peers = parse_dtype(push.dtype), (HostPort.parse(self.start().address),)
        contents = self._contents(weights, push, self._files)
        types = cast_types(weights.tensors, dtype, contents.wide_names())
        described = [describe(name, each, dtype=types[name]) for name, each in weights.tensors.items()]
        is_adapter, values = contents.judge({each.name: each for each in described}), Values(weights.tensors)
        self._await_step()
        readers, folder = self._check(push.reader), directory_of(self._root, self.name) / NEXT
        read_copy = copied(push.buffer, values, described)
        files = step_files(described, read_copy or values.parts, is_adapter=is_adapter)
        with ExitStack() as stack:
            stack.enter_context(staging(folder))
            stack.callback((step := StagedStep(folder)).stop)
            contents.add_files(folder, {each.name for each in files})
            if read_copy is None:
                step.write(files)
            staged = stack.pop_all()

        def publish() -> PublishedLink:
            with staged, store_of(self._root) as store:
                if read_copy is not None:
                    step.write(files)
                return publish_link(
                    store,
                    folder,
                    name=self.name,
                    is_live=True,
                    readers=readers,
                    peers=peers,
                    hashed=step.manifests(),
                    signer=signer,
                )

        return publish

    def _stage_shards(self, push: _Push) -> _Publish:
        from megalfs.training.sharded import Contribution, Ranks, ShardedStep

        self._await_step()
        self._ranks = ranks = self._ranks or Ranks()

        weights: StepWeights
        contents: StepContents

        def take_apart() -> set[str]:
            nonlocal weights, contents
            weights = weights_of(push.source)
            contents = self._contents(weights, push, [] if ranks.rank else self._files)
            return contents.wide_names()

        def intend() -> Contribution:
            address = HostPort.parse(self.start().address)
            listed_keys(push.reader)  # a bad argument must fail on all ranks
            types = cast_types(weights.tensors, parse_dtype(push.dtype), wide)
            readers = None if ranks.rank else self._check(push.reader)
            return Contribution(weights.tensors, types, address, readers, self._signer_of(push))

        wide = ranks.agree(take_apart, lambda names: [names[0]] * len(names))
        step = ShardedStep(ranks, self._root, self.name)
        step.stage(intend, contents.judge, contents.add_files, push.buffer)
        self._is_leader = step.is_leader
        return step.publish

    def _contents(self, weights: StepWeights, push: _Push, files: list[Path]) -> StepContents:
        return StepContents(
            weights, files, dtype=parse_dtype(push.dtype), checks=push.checks, root=self._root.path
        )

    def _signer_of(self, push: _Push) -> Signer:
        return self._signer.about(step=parse_step(push.step), message=parse_message(push.message))

    def _publish(self, publish: _Publish) -> PublishedLink:
        published = publish()
        self._pushed_at = time.time()
        self._last = LastStep(name=self.name, key=str(published.link.key), oid=str(published.oid))
        return published

    def _check(self, reader: Texts) -> list[NodeKey] | None:
        """Raises or warns before any work for a step. Returns its readers."""
        readers = readers_of(listed_keys(reader) or self._readers, self._root.path)
        with store_of(self._root) as store:
            self._signer.check(store, self.name)
            return self._default_readers(store) if readers is None else readers

    def _await_step(self) -> None:
        if self._pending is not None:
            self._failure = self._pending.take_failure()
            self._pending = None

    def _default_readers(self, store: Store) -> list[NodeKey] | None:
        """Outside a cluster, the steps stay on this machine until the program names their readers."""
        own, chosen = [store.root.identity.public_key()], readers_of_name(store, self.name)
        if store.access.is_member or chosen not in (None, own):
            return None
        if not self._pushed_at:
            text = (
                f"no other machine can read {self.name!r}: join a cluster, or pass reader=KEY or reader='all'"
            )
            warnings.warn(text, stacklevel=5)
        return own if chosen is None else None

    def wait(self, count: int = 1, *, timeout: float | str = 600.0) -> None:
        """Returns once all known followers, and at least `count`, have the last step on their disks.

        Raises:
            TemporaryError: that is not known after `timeout`. It names the followers that lack the step.
            MegalfsError: the last `push` had `wait=False`, and has failed.
        """
        if count < 0:
            raise UsageError(f"count is at least 0, not {count}")
        retries = Retries(Patience(seconds_of(timeout), pause_s_max=BEHIND_S), is_passing=lambda _: True)
        self._await_step()
        if self._failure is not None:
            raise self._failure
        if self._last is None:
            raise UsageError(f"no step of {self.name!r} has been pushed")
        with store_of(self._root) as store:
            is_member = store.access.is_member

        def ask() -> None:
            found, faults = self._followers(), []
            if found.behind:
                faults.append(f"has not reached {_shown(found.behind)}")
            if found.having < count:
                faults.append(f"is on {found.having} of the {count} followers that are awaited")
            if found.failure and is_member:  # only a cluster's tracker lists followers
                faults.append(f"may lack followers that only the tracker knows: {found.failure}")
            if faults:
                raise TemporaryError(
                    f"the last step of {self.name!r} {', and '.join(faults)}", hint="megalfs fleet"
                )

        retries.run(ask)

    def close(self) -> None:
        """Waits up to `linger` until the known followers have the last step, and warns if some lack it.

        This process's node then stops, once it has sent nothing for 5 s. The steps stay for the root's next node.

        Raises:
            MegalfsError: the last `push` had `wait=False`, and has failed.
        """
        try:
            self._await_step()
            self._buffer.close()
            if self._ranks is not None:
                self._ranks.close()
            until = time.monotonic() + self._linger_s
            while self._node.is_own and time.monotonic() < until and self._is_sending():
                time.sleep(0.1)
            while (behind := self._behind()) and time.monotonic() < until:
                time.sleep(BEHIND_S)
        finally:
            self._node.close()
            self.address = self.key = ""
            self._ranks = self._last = None
        if behind:
            text = f"the last step of {self.name!r} has not reached {_shown(behind)} within linger={self._linger_s:g}"
            warnings.warn(text, stacklevel=2)
        failure, self._failure = self._failure, None
        if failure is not None:
            raise failure

    def _behind(self) -> list[str]:
        """The known followers that lack the last step. A node that keeps no names knows none."""
        if self._last is not None and (self._is_leader or self._node.is_own):
            with suppress(MegalfsError):  # `close` only lingers. `wait` is the call that proves something
                return self._followers().behind
        return []

    def _followers(self) -> Followers:
        answer = post_node(
            self._root, running_node(self._root), BEHIND_PATH, body=msgspec.to_builtins(self._last)
        )
        return msgspec.convert(answer, Followers)

    def _is_sending(self) -> bool:
        times = [self._pushed_at]
        for snapshot in snapshots_in(directory_of(self._root, self.name)):
            with suppress(OSError):  # nothing of this step has been sent
                times.append(snapshot.sent_mark.stat().st_mtime)
        return time.time() < max(times) + QUIET_S

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, kind: type[BaseException] | None, *_error: object) -> None:
        if kind is not None:
            self._await_step()
            self._linger_s, self._last, self._failure = 0.0, None, None
        self.close()


def _shown(names: list[str]) -> str:
    listed = ", ".join(map(escape_for_terminal, names[:SHOWN_MAX]))
    return f"{listed} and {len(names) - SHOWN_MAX} more" if len(names) > SHOWN_MAX else listed
