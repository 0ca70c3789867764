"""Code shared by `megalfs issue` and `megalfs patch`: choosing the repository, the editor, and output.

Each command only reads and writes the local table. The node of this root exchanges the notes with peers.
"""

import argparse
import sys
import unicodedata
from collections.abc import Callable
from contextlib import closing
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.cli.arguments import add_command, add_group
from megalfs.cli.ui import count_text
from megalfs.errors import NotAuthorisedError, NotFoundError, UsageError

if TYPE_CHECKING:
    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context
    from megalfs.forge.board.core.board import Author, Board, Item
    from megalfs.forge.board.core.drafts import Draft
    from megalfs.forge.board.core.notes import Note
    from megalfs.forge.board.table import RepoNotes
    from megalfs.forge.repos.origin import CurrentRepo
    from megalfs.forge.repos.table import Repo, Repos
    from megalfs.syntax.node_key import NodeKey

WAKE_S_MAX = 0.1  # do not wait for a busy node: it soon checks the table anyway
_INVISIBLE = dict.fromkeys(map(ord, "\u00ad\u200c\u200d\ufeff"))  # soft hyphen, joiners, byte order mark
_HELP = """

# The first line is the subject; the rest is the text. Lines that begin with '#' are ignored, and an
# empty message cancels the command.
"""


class Workspace:
    """The repository that a command works on, its notes, and the local author."""

    def __init__(self, context: Context, repos: Repos) -> None:
        from megalfs.forge.repos.origin import CurrentRepo, origin_of
        from megalfs.forge.repos.shared import find_repository

        self.repos = repos
        self.tree: CurrentRepo | None = CurrentRepo.find(Path())
        self.ui = context.ui
        self._context = context
        named: str | None = getattr(context.args, "repo", None)
        if self.tree is not None and not (named and context.args.root):
            self._check_own_key(self.tree.origin)
        if named:
            self._check_own_key(named)
            self.repo: Repo = find_repository(repos, named)
        elif self.tree is not None:
            self.repo = origin_of(repos, self.tree)
        else:
            raise UsageError("no repository is named", hint="type this in its work tree, or add --repo NAME")
        self.notes: RepoNotes = repos.notes(self.repo)
        is_kept = not self.repo.is_external or self.repo.is_followed
        self._is_new = repos.discuss(self.repo.id) and not is_kept

    def _check_own_key(self, url: str) -> None:
        """Refuses a URL that is meant for another identity. Even `list` would show our key to the owner."""
        if "@" not in url:
            return
        from megalfs.forge.personas import own_key_in

        key, root = own_key_in(url), self._context.root(create=True)
        if key is not None and key != root.identity.public_key():
            raise NotFoundError(
                f"the key {key.peer_id} in the repository's URL does not belong to the root {str(root.path)!r}",
                hint="add --persona NAME (megalfs persona list), or remove that key from the URL",
            )

    @classmethod
    def opened(cls, context: Context) -> closing[Workspace]:
        """For a `with` statement."""
        from megalfs.forge.repos.table import Repos

        repos = Repos(context.root(create=True))
        try:
            return closing(cls(context, repos))
        except BaseException:
            repos.close()
            raise

    def close(self) -> None:
        """Closes the table."""
        self.repos.close()

    @property
    def board(self) -> Board:
        """All issues and patches."""
        from megalfs.forge.board.core.board import fold

        return fold(self.notes.all(), self.notes.maintainers)

    def find(self, text: str) -> Item:
        """The item with an id. Raises NotFoundError, after requesting the notes as `look` does."""
        try:
            return self.board.find(text)
        except NotFoundError:
            self._request_notes()
            raise

    def patch(self, text: str) -> Item:
        """The patch with an id; raises UsageError for an issue."""
        item = self.find(text)
        if not item.is_patch:
            raise UsageError(f"{item.short} is an issue, not a patch")
        return item

    @property
    def is_at_home(self) -> bool:
        """Whether the work tree is the shared repository itself."""
        return self.tree is not None and self.repo.is_at(self.tree.git_dir)

    def write(self, draft: Draft) -> Note:
        """Signs and stores a note, and asks the node to announce it."""
        from megalfs.forge.board.note_authors import load_note_author

        root = self._context.root(create=True)
        name = self._context.args.persona or (self.tree.user if self.tree else "")
        author = load_note_author(root, root.identity.load_or_create_key(), name=name)
        note = self.notes.write(author, draft)
        self.wake()
        return note

    def look(self) -> Board:
        """The board, for read-only commands. The first use of an external repository requests its notes."""
        self._request_notes()
        return self.board

    def _request_notes(self) -> None:
        if self._is_new and self.wake():
            self.ui.note(
                f"the issues and patches of {self.repo.name} are being fetched: try again in a moment"
            )

    def wake(self) -> bool:
        """Asks the node of this root to exchange notes with its peers. Returns whether a node runs."""
        from megalfs.engine.node.local_node import wake_node

        is_running = wake_node(self._context.root(create=True), timeout_s=WAKE_S_MAX)
        if not is_running:
            self.ui.note("issues and patches are not synced until a node runs here: megalfs node start")
        return is_running

    def check(self, author: Author | None) -> None:
        """Raises NotAuthorisedError unless the user may push to the repository, or is `author`."""
        own = self._context.root(create=True).identity.public_key()
        if own not in self.notes.maintainers and (author is None or author.node != own):
            raise NotAuthorisedError(
                f"this is only for users who may push to {self.repo.name}"
                + (", and for its author" if author else ""),
                hint=f"its owner can allow it: megalfs repo allow {self.repo.name} {own}",
            )

    @cached_property
    def _petnames(self) -> dict[NodeKey, str]:
        return {key: name for name, key in self.repos.nodes.names().items()}

    def author_name(self, author: Author) -> str:
        """The local petname of an author. Falls back to the author's own name and a distinguishing key prefix."""
        if author.node is not None and author.node in self._petnames:
            return self._petnames[author.node]
        key = author.node.did.removeprefix("did:key:") if author.node else author.pubkey
        return f"{author.name} ({key[:12]})" if author.name else key[:12]


# --- input --------------------------------------------------------------------------------------------------


def add_family(
    commands: Commands, name: str, text: str, run: Callable[[Context], int], nouns: str
) -> Commands:
    """Adds `megalfs issue` or `megalfs patch`. Without an action, or with `list`, it lists the open items."""
    actions = add_group(commands, name, f"{text}; lists the open ones by default", run=run)
    alone: argparse.ArgumentParser = commands.choices[name]
    # Defaults on the action would override flags given before it.
    alone.set_defaults(all=False, repo=None)
    for parser in (alone, add_command(actions, "list", run, f"the open {nouns}")):
        parser.add_argument(
            "--all",
            action="store_true",
            default=argparse.SUPPRESS,
            help="include closed and hidden items",
        )
        add_repo(parser)
    return actions


def add_repo(parser: argparse.ArgumentParser) -> None:
    """Adds `--repo`, for use outside a work tree."""
    parser.add_argument(
        "--repo",
        metavar="REPO",
        default=argparse.SUPPRESS,
        help="a name or id (default: the work tree's origin)",
    )


def add_item(parser: argparse.ArgumentParser) -> None:
    """The ID of an issue or patch, and `--repo`."""
    parser.add_argument("id", metavar="ID", help="the id that the list shows, or a unique prefix")
    add_repo(parser)


def add_message(parser: argparse.ArgumentParser) -> None:
    """Adds `-m`, which works as in git."""
    parser.add_argument(
        "-m",
        "--message",
        action="append",
        metavar="TEXT",
        help="instead of an editor; may repeat, for paragraphs",
    )


def message_of(context: Context) -> str:
    """What was given with `-m`, or what the user writes in git's editor.

    Raises:
        UsageError: nothing was written.
    """
    given: list[str] | None = context.args.message
    if given is not None:
        return "\n\n".join(given)
    if not sys.stdin.isatty():
        raise UsageError("there is no terminal for an editor", hint="-m TEXT")
    from megalfs.git.gitcmd import edit_as_user

    written = edit_as_user(_HELP)
    text = "\n".join(line for line in written.splitlines() if not line.startswith("#")).strip()
    if not text:
        raise UsageError("the message is empty, so nothing is changed")
    return text


# --- output -------------------------------------------------------------------------------------------------


def list_items(context: Context, *, is_patch: bool) -> int:
    """Lists the open items, or all items with `--all`."""
    with Workspace.opened(context) as workspace:
        board = workspace.look()
        ours = [item for item in board.items if item.is_patch is is_patch]
        shown = [item for item in ours if context.args.all or item.is_open]
        rows = ((_fields(item), _line(workspace, item), _cells(workspace, item)) for item in shown)
        context.ui.rows(("ID", "STATE", "SUBJECT", "AUTHOR"), rows)
        noun, nouns = ("patch", "patches") if is_patch else ("issue", "issues")
        if not shown:
            more = f"; {count_text(len(ours), noun, nouns)} with --all" if ours else ""
            context.ui.note(f"no open {nouns} of {workspace.repo.name}{more}")
        if board.missing:
            context.ui.note(
                f"{count_text(len(board.missing), 'note')} that other notes refer to did not arrive yet"
            )
        for author in board.forked:
            name = workspace.author_name(author)
            context.ui.warn(
                f"{name} uses one key on two machines, or sent conflicting notes to different peers"
            )
    return 0


def _line(workspace: Workspace, item: Item) -> str:
    short, status, subject, author = _cells(workspace, item)
    return f"{short} {status:6} {subject}  by {author}"


def _cells(workspace: Workspace, item: Item) -> list[str]:
    words = [workspace.author_name(item.author)]
    words += [count_text(len(item.comments), "comment")] if item.comments else []
    words += [*item.labels, *(["hidden"] if item.is_hidden else [])]
    return [item.short, item.status, readable(item.subject), readable(", ".join(words))]


def readable(line: str) -> str:
    """Replaces the tabs, special spaces and joiners of ordinary prose, which would be shown as escapes."""
    line = line.translate(_INVISIBLE).expandtabs(4)
    return "".join(" " if unicodedata.category(char) == "Zs" else char for char in line)


def show_item(context: Context) -> int:
    """One item with its text and comments."""
    with Workspace.opened(context) as workspace:
        item = workspace.look().find(context.args.id)
        if context.ui.is_json:
            context.ui.record(_fields(item))
            return 0
        context.ui.result(_line(workspace, item))
        for version in item.versions[-1:]:
            commits = (
                f"{version.base[:12]}..{version.tip[:12]}" if version.tip else f"{len(version.mails)} mails"
            )
            context.ui.result(f"{commits} {item.branch}".rstrip())
        if item.text:
            _show_text(context, item.text)
        for comment in item.comments:
            context.ui.result("")
            context.ui.result(
                readable(
                    f"{comment.id[:7]} by {workspace.author_name(comment.author)}, {_time(comment.created)}"
                )
            )
            _show_text(context, comment.text)
    return 0


def _show_text(context: Context, text: str) -> None:
    context.ui.result("")
    for line in text.splitlines():
        context.ui.result(f"    {readable(line)}")


def _fields(item: Item) -> dict[str, object]:
    fields: dict[str, object] = {
        "id": item.id,
        "kind": "patch" if item.is_patch else "issue",
        "status": item.status,
        "subject": item.subject,
        "text": item.text,
        "author": _author(item.author),
        "time": _time(item.created),
        "labels": list(item.labels),
        "hidden": item.is_hidden,
        "comments": [
            {"id": each.id, "author": _author(each.author), "time": _time(each.created), "text": each.text}
            for each in item.comments
        ],
    }
    if item.is_patch:
        last = item.versions[-1]
        fields |= {
            "branch": item.branch,
            "base": last.base or None,
            "tip": last.tip or None,
            "merge_commit": item.merge_commit or None,
        }
        fields["ref"] = f"refs/patches/{item.short}"
    return fields


def _author(author: Author) -> dict[str, object]:
    return {"key": str(author.node) if author.node else None, "nostr": author.pubkey, "name": author.name}


def _time(seconds: int) -> str:
    from datetime import UTC, datetime

    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


# --- actions on both issues and patches ---------------------------------------------------------------------


def add_verbs(actions: Commands) -> None:
    """The verbs that both families have."""
    add_item(add_command(actions, "show", show_item, "the text and all comments"))
    comment = add_command(actions, "comment", _comment, "add a comment")
    add_item(comment)
    add_message(comment)
    add_item(add_command(actions, "close", _close, "close it (needs push access, unless you wrote it)"))
    add_item(add_command(actions, "reopen", _reopen, "open it again"))
    hide = add_command(actions, "hide", _hide, "hide it, or a comment (needs push access)")
    add_item(hide)
    hide.add_argument("--undo", action="store_true", help="show it again")
    label = add_command(actions, "label", _label, "add labels (needs push access)")
    add_item(label)
    label.add_argument("words", nargs="+", metavar="WORD", help="such as bug")
    label.add_argument("--undo", action="store_true", help="remove the labels")


def _write_note(context: Context, make: Callable[[Item], Draft], *, author_may: bool = True) -> int:
    """Writes the note that `make` drafts for the item on the command line.

    Raises:
        NotAuthorisedError: the user lacks the right, so all nodes would ignore the note.
    """
    with Workspace.opened(context) as workspace:
        item = workspace.find(context.args.id)
        workspace.check(item.author if author_may else None)
        workspace.write(make(item))
        show_line(context, workspace, item.id)
    return 0


def show_line(context: Context, workspace: Workspace, identity: str) -> None:
    """Prints the current state of an item."""
    item = workspace.board.find(identity)
    context.ui.answer(_fields(item), _line(workspace, item))


def _comment(context: Context) -> int:
    from megalfs.forge.board.core.drafts import comment

    with Workspace.opened(context) as workspace:
        item = workspace.find(context.args.id)
        workspace.write(comment(item, message_of(context)))
        show_line(context, workspace, item.id)
    return 0


def _close(context: Context) -> int:
    from megalfs.forge.board.core.drafts import close

    return _write_note(context, close)


def _reopen(context: Context) -> int:
    from megalfs.forge.board.core.drafts import reopen

    return _write_note(context, reopen)


def _label(context: Context) -> int:
    from megalfs.forge.board.core.drafts import label

    return _write_note(
        context, lambda item: label(item, context.args.words, is_undone=context.args.undo), author_may=False
    )


def _hide(context: Context) -> int:
    from megalfs.forge.board.core.board import find_id
    from megalfs.forge.board.core.drafts import hide

    with Workspace.opened(context) as workspace:
        workspace.check(None)
        roots = {note.id: note.root or note.id for note in workspace.notes.all()}
        identity = find_id(roots, context.args.id)
        workspace.write(hide(identity, is_undone=context.args.undo))
        show_line(context, workspace, roots[identity])
    return 0
