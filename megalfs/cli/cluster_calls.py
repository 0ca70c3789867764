"""Lets a command ask its cluster: through the root's node, else by itself as a member, else through another user's."""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from megalfs.errors import NotFoundError

if TYPE_CHECKING:
    from megalfs.cli.context import Context
    from megalfs.engine.node.node import PeerNode

type Post = Callable[..., dict[str, object]]  # `post_node`, bound to one node
ASK_S_MAX = 60.0


def check_names(names: Sequence[str]) -> None:
    """Raises UsageError for a code of `send`, which the node would look up as a name."""
    if any(name[:4].isdecimal() for name in names):  # the import takes long
        from megalfs.engine.pull.targets import check_no_code

        check_no_code(names)


def find_node(context: Context) -> Post:
    """A function that posts to this root's node, or else to the machine-wide node that another user runs."""
    from megalfs.engine.node.local_node import check_service, post_machine, post_node, running_node

    try:
        root = context.root(create=False)
        return partial(post_node, root, running_node(root))
    except NotFoundError:
        if context.args.root is not None:
            raise
        check_service(context.settings())
        return partial(post_machine, context.settings())


def asks_by_itself(context: Context) -> bool:
    """Whether this user is a member, and no node runs on the root."""
    from megalfs.engine.cluster.signers import is_member

    with suppress(NotFoundError):
        if context.root(create=False).processes.read_node() is not None:
            return False
    return is_member(context.settings())


def as_member[T](context: Context, work: Callable[[PeerNode], Awaitable[T]]) -> T:
    """Runs work on a node of this command, which does not listen."""
    from megalfs.engine.cluster.errands import run_errand

    with context.store(create=True) as store:
        return run_errand(store, context.settings(), work)


def ask_cluster(
    context: Context,
    path: str,
    body: dict[str, object],
    work: Callable[[PeerNode], Awaitable[dict[str, Any]]],
) -> dict[str, Any]:
    """Posts to a node's route, or does that route's work."""
    if asks_by_itself(context):
        return as_member(context, work)
    return find_node(context)(path, timeout_s=ASK_S_MAX, body=body)
