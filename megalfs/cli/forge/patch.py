"""`megalfs patch`: offer commits to a repository that you cannot push to, and merge the patches of others."""

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.cli.arguments import add_command
from megalfs.cli.forge.board import (
    Workspace,
    add_family,
    add_item,
    add_message,
    add_repo,
    add_verbs,
    list_items,
    message_of,
    readable,
    show_line,
)
from megalfs.cli.ui import count_text, plain
from megalfs.errors import MegalfsError, NotAuthorisedError, NotFoundError, TemporaryError, UsageError

if TYPE_CHECKING:
    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context
    from megalfs.forge.board.core.board import Item
    from megalfs.forge.board.core.versions import PatchVersion
    from megalfs.syntax.node_key import NodeKey


def add_commands(commands: Commands) -> None:
    """Adds the commands of this family."""
    actions = add_family(commands, "patch", "commits that people offer to repositories", _list, "patches")
    new = add_command(actions, "open", _open, "offer the commits of HEAD; prints the patch's id")
    add_message(new)
    add_repo(new)
    update = add_command(actions, "update", _update, "replace the commits of a patch")
    add_item(update)
    add_message(update)
    add_verbs(actions)
    add_item(add_command(actions, "checkout", _checkout, "check out a patch on its own branch"))
    add_item(add_command(actions, "merge", _merge, "merge a patch into this branch, and push"))


def _list(context: Context) -> int:
    return list_items(context, is_patch=True)


def _open(context: Context) -> int:
    from megalfs.forge.board.core.drafts import patch

    with Workspace.opened(context) as workspace:
        own = context.root(create=True).identity.public_key()
        tip, branch = _head()
        for item in workspace.board.items:
            if item.is_patch and item.is_open and item.author.node == own and item.versions[-1].tip == tip:
                raise UsageError(f"{item.short} offers these commits already", hint="git commit first")
        version = _version(context, workspace)
        message = message_of(context) if context.args.message else _message(version)
        note = workspace.write(patch(message, version, branch=branch, clone=_clone_url(workspace, own)))
        context.ui.answer(
            {"id": note.id, "repo": str(workspace.repo.id)}, workspace.board.find(note.id).short
        )
    return 0


def _clone_url(workspace: Workspace, own: NodeKey) -> str:
    """The URL from which Nostr clients fetch the commits."""
    return f"p2p://{own.peer_id}/{workspace.repo.id}"


def _head() -> tuple[str, str]:
    """The commit and the branch of the work tree."""
    from megalfs.errors import StoreError
    from megalfs.git.gitcmd import git_as_user

    try:
        tip = git_as_user("rev-parse", "--verify", "HEAD").decode().strip()
    except StoreError as error:
        raise UsageError("there is no commit here yet", hint="git commit first") from error
    return tip, git_as_user("branch", "--show-current").decode(errors="replace").rstrip("\n") or "HEAD"


def _update(context: Context) -> int:
    from megalfs.forge.board.core.drafts import update

    with Workspace.opened(context) as workspace:
        item, own = workspace.patch(context.args.id), context.root(create=True).identity.public_key()
        if item.author.node != own:
            raise NotAuthorisedError(
                f"{item.short} is a patch of {workspace.author_name(item.author)}", hint="megalfs patch open"
            )
        if item.status == "merged":
            raise UsageError(f"{item.short} is merged already", hint="megalfs patch open")
        version = _version(context, workspace)
        if version.tip == item.versions[-1].tip:
            raise UsageError(f"{item.short} has these commits already", hint="git commit first")
        message = message_of(context) if context.args.message else ""
        workspace.write(update(item, version, message, clone=_clone_url(workspace, own)))
        show_line(context, workspace, item.id)
    return 0


def _version(context: Context, workspace: Workspace) -> PatchVersion:
    """The commits of HEAD that the repository lacks."""
    from megalfs.forge.repos.bundles import make_version
    from megalfs.git.lfs.pointers import pointers_of

    branch = _main_branch(workspace)
    upstreams = [f"refs/remotes/origin/{branch}", "refs/remotes/origin/HEAD", f"refs/heads/{branch}"]
    if context.args.persona and workspace.tree is not None:
        from megalfs.forge.personas import Persona

        public = [
            oid
            for signed in workspace.repos.states.newest(workspace.repo.id)
            for oid in signed.state.refs.values()
        ]
        Persona(context.root_path).check_commits(workspace.tree.git_dir, [_head()[0]], public)
    version = make_version(workspace.repos, Path().absolute(), upstreams)
    if large := pointers_of(Path().absolute(), [version.tip, f"^{version.base}"], with_history=True):
        context.ui.warn(
            f"these commits add {count_text(len(large), 'git-lfs file')}, and a patch carries only pointers;"
            " reviewers need another source for the contents"
        )
    return version


def _main_branch(workspace: Workspace) -> str:
    """The repository's default branch. If neither a state nor git names it, the work tree's branch."""
    from megalfs.errors import StoreError
    from megalfs.forge.repos.shared import snapshot
    from megalfs.git.gitcmd import git_as_user

    if states := workspace.repos.states.newest(workspace.repo.id):
        return states[0].state.branch.removeprefix("refs/heads/")
    if workspace.is_at_home:
        return snapshot(Path(workspace.repo.path)).branch.removeprefix("refs/heads/")
    with suppress(StoreError):
        ref = git_as_user("symbolic-ref", "refs/remotes/origin/HEAD").decode(errors="replace")
        return ref.rstrip("\n").removeprefix("refs/remotes/origin/")
    return _head()[1]


def _message(version: PatchVersion) -> str:
    """The message of a single commit. For several commits: the first subject, then a list of all subjects."""
    from megalfs.git.gitcmd import git_as_user

    commits = f"{version.base}..{version.tip}"
    form = ("--format=%B%x00", "--no-show-signature", "--encoding=UTF-8")  # whatever the user's settings say
    whole = git_as_user("log", "--reverse", *form, commits, "--").decode(errors="replace").split("\0")[:-1]
    if len(whole) == 1:
        return whole[0]
    subjects = [message.strip().partition("\n")[0] for message in whole]
    return "\n".join([subjects[0], "", *(f"- {subject}" for subject in subjects)])


def _checkout(context: Context) -> int:
    from megalfs.git.gitcmd import git_as_user

    with Workspace.opened(context) as workspace:
        item = workspace.patch(context.args.id)
        tip = _fetch(workspace, item)
        if workspace.is_at_home:  # a new branch here would be shared with all peers
            git_as_user("checkout", "--quiet", "--detach", tip)
            context.ui.answer({"branch": None, "tip": tip}, tip)
            context.ui.note(
                "HEAD is detached, since this repository's branches are shared; to go back: git switch -"
            )
            return 0
        branch = f"patch-{item.short}"
        git_as_user("checkout", "--quiet", "-B", branch, _next_tip(branch, item, tip))
        context.ui.answer({"branch": branch, "tip": tip}, branch)
    return 0


def _next_tip(branch: str, item: Item, tip: str) -> str:
    """Where the branch of a patch goes. Commits that the reviewer added to it are never dropped."""
    from megalfs.errors import StoreError
    from megalfs.forge.repos.bundles import commit_of
    from megalfs.git.gitcmd import git_as_user

    ref = f"refs/heads/{branch}"
    at = commit_of(Path().absolute(), ref)
    if not at or at in {tip, *(version.tip for version in item.versions)}:
        return tip
    if git_as_user("reflog", "-1", "--no-show-signature", "--format=%gs", ref, "--").startswith(b"branch: "):
        return tip  # it is as we left it: the versions of a mailed patch may name no commit
    try:
        git_as_user("merge-base", "--is-ancestor", tip, at)
    except StoreError as error:
        raise UsageError(
            f"{branch} has your own commits, and lacks the newest ones of the patch",
            hint=f"keep them under another name: git branch -m {branch} NAME",
        ) from error
    return at


def _merge(context: Context) -> int:
    """Merges and pushes as a maintainer would. After a push, the receiving node marks the patch as merged."""
    from megalfs.errors import StoreError
    from megalfs.forge.board.core.drafts import merged
    from megalfs.git.gitcmd import git_as_user

    with Workspace.opened(context) as workspace:
        item = workspace.patch(context.args.id)
        workspace.check(None)
        if _head()[1] in {"HEAD", f"patch-{item.short}"}:  # as `patch checkout` leaves it
            raise UsageError(
                "switch to the branch that gets the patch", hint=f"git switch {_main_branch(workspace)}"
            )
        tip = _fetch(workspace, item)
        _check_accepted(workspace, item, tip)
        message = plain(f"Merge patch {item.short}: {readable(item.subject)}")  # git log prints it as it is
        try:
            # branch.NAME.mergeOptions must not leave the merge without a commit.
            git_as_user("merge", "--no-edit", "--commit", "--no-squash", "-m", message, tip)
        except StoreError as error:
            raise type(error)(
                str(error), hint="git status shows it; once it is merged and pushed, the patch is closed"
            ) from error
        if workspace.is_at_home:
            context.ui.detail("this is the shared repository itself: nothing to push")
        else:
            _push()
        commit, branch = _head()
        if branch == _main_branch(workspace):  # otherwise the patch stays open until this branch is merged
            workspace.write(merged(item, commit))
        show_line(context, workspace, item.id)
    return 0


def _check_accepted(workspace: Workspace, item: Item, tip: str) -> None:
    """Refuses a patch that the node has read and given no ref, since it may bring back a removed commit."""
    from megalfs.git.gitcmd import git_as_user

    gets_ref = item.versions[-1].bundle or item.versions[-1].mails
    if workspace.is_at_home and gets_ref and item.author.node != workspace.repo.creator:
        shared = ("refs/patches", "refs/heads", "refs/tags")
        if not git_as_user("for-each-ref", "--count=1", f"--contains={tip}", *shared):
            error = _absence(workspace, item)
            error.hint = f"{error.hint}; or review `git log HEAD..{tip[:12]}`, and use git merge"
            raise error


def _push() -> None:
    from megalfs.errors import StoreError
    from megalfs.git.gitcmd import git_as_user

    try:
        git_as_user("push", "--quiet", "origin", "HEAD")
    except StoreError as error:
        error.hint = "the merge is committed here; to finish: git pull --no-rebase, then git push"
        if "[remote rejected]" in str(error):  # as when the owner has this branch checked out
            error.hint = "the merge is committed here; `git push origin HEAD` shows the owner's reason"
        raise


def _fetch(workspace: Workspace, item: Item) -> str:
    """Fetches the newest commits of a patch into the work tree, and returns their tip."""
    from megalfs.errors import IntegrityError, StoreError
    from megalfs.git.gitcmd import git_as_user

    version, ref = item.versions[-1], f"refs/patches/{item.short}"
    for known in filter(None, [ref if workspace.is_at_home and version.mails else "", version.tip]):
        with suppress(StoreError):
            return git_as_user("rev-parse", "--verify", "--quiet", f"{known}^{{commit}}").decode().strip()
    if version.urls:
        _fetch_elsewhere(workspace, version)
    elif workspace.is_at_home:
        raise _absence(workspace, item)
    else:
        try:
            git_as_user("fetch", "--quiet", "origin", ref)
        except StoreError as error:
            if ref in str(error):  # "couldn't find remote ref", in the user's language
                raise _absence(workspace, item) from error
            raise
    tip = git_as_user("rev-parse", "FETCH_HEAD").decode().strip()
    if not version.mails and tip != version.tip:
        if tip in {each.tip for each in item.versions}:
            raise _absence(workspace, item)
        raise IntegrityError(f"the commits of {item.short} differ from those that its author signed")
    return tip


def _absence(workspace: Workspace, item: Item) -> MegalfsError:
    """Why the repository lacks the newest commits of a patch."""
    if not item.is_open:
        verb = "hide --undo" if item.is_hidden else "reopen"
        return NotFoundError(
            f"nodes keep only the commits of open patches, and {item.short} is not open",
            hint=f"megalfs patch {verb} {item.short}",
        )
    return TemporaryError(
        f"the newest commits of {item.short} have not arrived yet, or their base was removed from the repository",
        hint="megalfs node start" if workspace.is_at_home else "try again when its author's node has run",
    )


def _fetch_elsewhere(workspace: Workspace, version: PatchVersion) -> None:
    """Fetches a patch that was made with another program, from the URLs that its author gave."""
    from megalfs.engine.net.reach import check_unresolved
    from megalfs.git.gitcmd import git_as_user

    failure: MegalfsError = TemporaryError("the patch names no URL for its commits")
    # After `megalfs lfs install`, git rewrites p2p://... to megalfs::p2p://..., which counts as another protocol.
    allowed = [f"protocol.{name}.allow=always" for name in ("https", "p2p", "megalfs")]
    settings = [word for each in ("protocol.allow=never", *allowed) for word in ("-c", each)]
    # The query is dropped: the author must not choose the address of a key.
    for url in (each.partition("?")[0] for each in version.urls):
        try:
            check_unresolved(url)
            workspace.ui.note(f"fetching the commits from {url}, which the patch's author named")
            git_as_user(*settings, "fetch", "--quiet", "--no-tags", "--", url, version.tip)
            return
        except MegalfsError as error:
            failure = error
    raise failure
