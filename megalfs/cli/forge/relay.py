"""`megalfs repo relay`: Nostr relays that have the issues and patches of a repository."""

import re
import sys
from contextlib import suppress
from typing import TYPE_CHECKING
from urllib.parse import quote, urlsplit

from megalfs.cli.arguments import add_command, add_group
from megalfs.cli.forge.board import Workspace, add_repo
from megalfs.cli.forge.repo_find import dht_state
from megalfs.errors import NotFoundError, PolicyError, TemporaryError, UsageError

if TYPE_CHECKING:
    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context
    from megalfs.forge.board.bridges.bridge import Bridge
    from megalfs.forge.repos.core.repoid import RepoId
    from megalfs.forge.repos.table import Repo


def add_commands(commands: Commands) -> None:
    """Adds `relay` to the commands of `repo`."""
    actions = add_group(commands, "relay", "publish a repository to Nostr, Matrix, Mastodon or the DHT")
    add = add_command(actions, "add", _add, "publish to a relay from now on, and read what is there")
    add.add_argument(
        "url", metavar="URL", help="wss://HOST, matrix://HOST/#ROOM:DOMAIN, mastodon://HOST, or dht"
    )
    add.add_argument("--kind-111", action="store_true", help="also announce commits in events of kind 111")
    add_repo(add)
    add_repo(add_command(actions, "list", _list, "the relays of a repository"))
    remove = add_command(actions, "remove", _remove, "stop publishing to a relay; published data stays")
    remove.add_argument("url", metavar="URL")
    add_repo(remove)


def _add(context: Context) -> int:
    from megalfs.forge.board.bridges.relays import announcement_tags
    from megalfs.forge.board.core.drafts import Draft
    from megalfs.forge.board.core.notes import ANNOUNCEMENT
    from megalfs.forge.repos.core.refs import object_format
    from megalfs.forge.repos.table import BRIDGE_SCHEMES, DHT, RepoRelay

    url: str = context.args.url
    if url == DHT:
        return _add_dht(context)
    if url.startswith(BRIDGE_SCHEMES):
        return _add_bridge(context, url)
    if not _is_nostr_url(url):
        raise UsageError(f"not the URL of a relay: {url!r}", hint="wss://HOST")
    with Workspace.opened(context) as workspace:
        workspace.repos.put_relay(RepoRelay(workspace.repo.id, url, context.args.kind_111))
        if workspace.repo.is_external:
            workspace.wake()
        else:
            urls = [relay.url for relay in workspace.repos.relays() if relay.repo == workspace.repo.id]
            workspace.write(Draft(ANNOUNCEMENT, "", announcement_tags(workspace.repo, urls)))
            if object_format(workspace.repo.root) != "sha1":
                context.ui.warn("Nostr clients support only SHA-1 commits: branches are not published")
    context.ui.answer({"repo": str(workspace.repo.id), "url": url}, f"{workspace.repo.name} {url}")
    return 0


def _is_nostr_url(url: str) -> bool:
    with suppress(ValueError):  # a malformed host or port
        parts = urlsplit(url)
        return parts.scheme in {"ws", "wss"} and bool(parts.hostname) and parts.port != 0
    return False


def _add_dht(context: Context) -> int:
    from megalfs.forge.repos.table import DHT, RepoRelay

    settings = context.settings()
    if settings.socks or settings.allow_keys:
        raise PolicyError(
            f"with the setting {'socks' if settings.socks else 'allow_keys'} nothing is published in the DHT"
        )
    with Workspace.opened(context) as workspace:
        repo = _shared_here(context, workspace)
        if workspace.repos.access.readers(repo.id):
            raise PolicyError("a private repository is never published in the DHT")
        workspace.repos.put_relay(RepoRelay(repo.id, DHT))
        workspace.wake()
    context.ui.answer({"repo": str(repo.id), "url": DHT}, f"{repo.name} {DHT}")
    if settings.dht:
        context.ui.note(f"others type: git clone p2p://{repo.creator.peer_id}/{repo.name}")
    else:
        context.ui.warn('the node needs the setting dht = ["HOST:PORT"], with any node of a BitTorrent DHT')
    return 0


def _add_bridge(context: Context, url: str) -> int:
    from megalfs.engine.store.repo_db import now_s

    if context.args.kind_111:
        raise UsageError("--kind-111 is only for Nostr relays")
    with Workspace.opened(context) as workspace:
        if workspace.repos.access.readers(workspace.repo.id):
            raise PolicyError("a private repository posts no notices")
        _bridge(context, workspace, url).add(_read_token(), now_s())
        workspace.wake()
    context.ui.answer({"repo": str(workspace.repo.id), "url": url}, f"{workspace.repo.name} {url}")
    return 0


def _bridge(context: Context, workspace: Workspace, url: str) -> Bridge:
    from megalfs.config import api_proxies
    from megalfs.forge.board.bridges.bridge import Bridge
    from megalfs.forge.repos.table import RepoRelay

    return Bridge(workspace.repos, RepoRelay(workspace.repo.id, url), api_proxies(context.environ))


def _read_token() -> str:
    """Reads the token from the terminal or stdin, because other users can see arguments."""
    from getpass import getpass

    from megalfs.syntax.text import decode_text

    text = ""
    if sys.stdin.isatty():
        with suppress(EOFError, UnicodeDecodeError):
            text = getpass("access token: ")
    else:
        text = decode_text(sys.stdin.buffer.read(1 << 16), name="stdin")
    if not re.fullmatch(r"[!-~]{1,4096}", text.strip()):
        raise UsageError("an access token is expected on stdin: one word of ASCII characters")
    return text.strip()


def _shared_here(context: Context, workspace: Workspace) -> Repo:
    """The repository to publish in the DHT.

    A fork publishes itself, although its issues and patches go to its origin.
    """
    is_named = bool(getattr(context.args, "repo", None))
    return (
        workspace.repos.at(workspace.tree.git_dir) if workspace.tree and not is_named else None
    ) or workspace.repo


def _list(context: Context) -> int:
    with Workspace.opened(context) as workspace:
        if (repo := _shared_here(context, workspace).id) in workspace.repos.in_dht():
            why = dht_state(context)["problem"]
            fields = {"repo": str(repo), "url": "dht", "kind_111": False, "problem": why}
            context.ui.answer(fields, f"dht: {why}" if why else "dht")
        problems = _problems(context, workspace.repo.id)
        bridges = [relay for relay in workspace.repos.bridges() if relay.repo == workspace.repo.id]
        problems |= {relay.url: _bridge(context, workspace, relay.url).problem() for relay in bridges}
        for relay in [*workspace.repos.relays(), *bridges]:
            if relay.repo == workspace.repo.id:
                why = problems.get(relay.url, "")
                facts = {
                    "repo": str(relay.repo),
                    "url": relay.url,
                    "kind_111": relay.with_broadcast,
                    "problem": why,
                }
                context.ui.answer(facts, f"{relay.url}: {why}" if why else relay.url)
    return 0


def _problems(context: Context, repo: RepoId) -> dict[str, str]:
    """The problems that this root's node has with relays, by URL. Empty if no node runs."""
    from megalfs.engine.node.local_node import ask_node, running_node

    root = context.root(create=True)
    with suppress(NotFoundError, TemporaryError):
        answer = ask_node(root, running_node(root), f"/v1/local/p2p/relays/{quote(str(repo), safe='')}")
        return {url: str(why) for url, why in answer.items()}
    return {}


def _remove(context: Context) -> int:
    from megalfs.forge.repos.table import BRIDGE_SCHEMES

    with Workspace.opened(context) as workspace:
        if context.args.url == "dht" and workspace.repos.remove_relay(
            _shared_here(context, workspace).id, "dht"
        ):
            workspace.wake()
        elif not workspace.repos.remove_relay(workspace.repo.id, context.args.url):
            raise NotFoundError(
                f"{context.args.url!r} is not a relay of {workspace.repo.name}",
                hint="megalfs repo relay list",
            )
        elif context.args.url.startswith(BRIDGE_SCHEMES):
            _bridge(context, workspace, context.args.url).forget()
    return 0
