"""Says in words who can read what a command offers."""

from megalfs.engine.store.reasons import EVERYONE, Lists, Readers
from megalfs.engine.store.root import Root
from megalfs.errors import NotAuthorisedError
from megalfs.syntax.node_key import CLUSTER_KEY

ANYONE = "anyone who reaches this machine"


def readers_text(keys: Readers, lists: Lists, own: str) -> str:
    """The subject of "... can read it". A node with `allow_keys` answers no other key. `own` is this machine's key."""
    if lists.allow_keys:
        keys = lists.allow_keys if keys is EVERYONE else keys & lists.allow_keys
    if keys is EVERYONE:
        return ANYONE
    count = len(keys - {own, CLUSTER_KEY})
    who = ["the cluster"] if lists.is_closed else []
    if count:
        who.append(f"{count} listed key{'s' if count > 1 else ''}")
    return f"only {' and '.join(who or ['this machine'])}"


def not_listed(root: Root, node_name: str) -> NotAuthorisedError:
    """The error for a node whose access list lacks our key."""
    hint = _with_own_key(
        root, "its owner can type: megalfs config set allow_keys --add {} && megalfs node reload"
    )
    return NotAuthorisedError(f"{node_name} answers only keys that its owner lists", hint=hint)


def if_closed(root: Root) -> str:
    """The hint for a file or name that no node admits to having. A closed one looks like a missing one."""
    return _with_own_key(
        root, "if it is not public, its publisher can type: megalfs publish PATH --reader {}"
    )


def _with_own_key(root: Root, hint: str) -> str:
    key = root.identity.load_key()
    return (
        hint.format("KEY") + " (megalfs auth init makes your KEY)" if key is None else hint.format(key.public)
    )
