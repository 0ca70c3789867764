"""Adds the next step to a failed command's hint. The layer that fails knows neither what was typed, nor what exists."""

import os
import re
import shlex
from contextlib import suppress
from typing import TYPE_CHECKING

from megalfs.cli.help import actions_of
from megalfs.cli.known_names import kept_names, known_names, takes_names
from megalfs.errors import MegalfsError, NotFoundError, PartialError, PolicyError, TemporaryError
from megalfs.syntax.spelling import close_words

if TYPE_CHECKING:
    from megalfs.cli.context import Context

WAIT_S = 3.0  # for the cluster's names
REMOVING = {"rm", "drop", "unpublish", "unpin"}
OF_LOCAL_FILES = {"info", "verify", "pin"}
_NO_NAME = re.compile(r".*:.*|[0-9a-f]{12,}|hf/.*|[./~].*")
_PUBLIC_HUB = "huggingface.co"
_WITHOUT_INTERNET = (
    "without internet, use a node that has it and lists this network in hub_clients:"
    " megalfs config set hub_upstream http://LOGIN-NODE:7427"
)


def hint_after(error: MegalfsError, context: Context) -> str | None:
    """The error's hint, with the nearest names, or with the command that does what this one refuses."""
    hint, command = error.hint or "", context.args.parser.prog.partition(" ")[2]
    typed = [each for each in _typed(context) if each in str(error)]
    if isinstance(error, TemporaryError) and _PUBLIC_HUB in str(error):
        return "; ".join(filter(None, [hint, _WITHOUT_INTERNET]))
    if command in REMOVING and typed and isinstance(error, NotFoundError | PolicyError):
        other = remover_of(context, typed[0])
        if other and (its := other.split()[1]) != command and its not in hint:
            return "; ".join(filter(None, [other, hint]))
    is_unknown = isinstance(error, NotFoundError) or (isinstance(error, PartialError) and command == "fleet")
    if is_unknown and not hint.startswith(("did you mean", "megalfs versions")):
        return _for_unknown(context, typed, command, error) or error.hint
    return error.hint


def _typed(context: Context) -> list[str]:
    parser, found = context.args.parser, list[str]()
    for action in actions_of(parser):
        if takes_names(parser, action) and not action.option_strings:
            value = getattr(context.args, action.dest) or []
            found += [value] if isinstance(value, str) else value
    return found


def _for_unknown(context: Context, typed: list[str], command: str, error: MegalfsError) -> str:
    """Names the real names for the first word that is none, with its `@REV`. Or says that a real one is not here."""
    words = [each for each in typed if not (_NO_NAME.fullmatch(each) or os.path.lexists(each))]
    known = {each.partition("@")[0] for each in known_names(context, wait_s=WAIT_S)} if words else set()
    fitting = kept_names(context) if command == "drop" and not context.args.on else known
    for name, mark, revision in (each.partition("@") for each in words):
        if name in known and command in OF_LOCAL_FILES:
            return f"that name is published, but is not here; megalfs versions {shlex.quote(name)} says where it is"
        if name in known and str(error).endswith(f"knows the name '{name}'"):
            return f"the name is known, but no machine that answers serves it: megalfs versions {shlex.quote(name)}"
        is_real = any(f"{name}/".startswith(f"{each}/") for each in known)  # also for one file of a name
        if not is_real and (near := close_words(name, {each.partition("@")[0] for each in fitting})):
            meant = " or ".join(shlex.quote(f"{each}{mark}{revision}") for each in near)
            return f"did you mean {meant}?{f' if not, {error.hint}' if error.hint else ''}"
    return ""


def remover_of(context: Context, target: str) -> str:
    """Says which command removes a name or a path from this machine. Empty if nothing here has that name."""
    from megalfs.cli.checkpoints import is_checkpoint
    from megalfs.cli.keep import how_to_drop
    from megalfs.engine.pull.targets import current_blob
    from megalfs.engine.store.holdings import is_published_here
    from megalfs.engine.store.naming import is_published
    from megalfs.keep.versions import recorded_versions

    word = shlex.quote(target)
    with suppress(MegalfsError, OSError), context.store(create=False) as store:
        if is_checkpoint(context, store, target):
            return f"megalfs prune {word} --keep N removes older versions, and megalfs unpublish {word} withdraws it"
        if any(each.name == target for each in recorded_versions(store.root)):
            return how_to_drop(context, target, "stops keeping it here, and frees its files")
        if is_published(store, target):
            return f"megalfs unpublish {word} withdraws this name"
        if (blob := current_blob(store, target)) is not None:
            is_own = is_published_here(store, blob.oid)
            return f"megalfs unpublish {word} stops serving it" if is_own else f"megalfs rm {word} deletes it"
    return ""
