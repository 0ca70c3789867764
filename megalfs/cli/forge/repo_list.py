"""`megalfs repo list|log`: repositories and pushes, as JSON fields and as lines of text."""

import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, cast

from megalfs.cli.forge import repo_find
from megalfs.cli.forge.repo_common import (
    clone_url,
    named_repo,
    node_place,
    note_private,
    open_repos,
)
from megalfs.errors import (
    MegalfsError,
    PolicyError,
)

if TYPE_CHECKING:
    from megalfs.cli.context import Context
    from megalfs.cli.ui import Row
    from megalfs.forge.repos.push_log import PushRecord
    from megalfs.forge.repos.table import Repo, Repos
    from megalfs.syntax.node_key import NodeKey

UPDATES = "⚠️ HAS UPDATES"


def repo_fields(repos: Repos, repo: Repo, pushes: Sequence[PushRecord]) -> dict[str, object]:
    """The JSON fields of a repository. `pushes` are the pushes to it, oldest first."""
    from megalfs.engine.store.access import OF_CLUSTER
    from megalfs.forge.repos.shared import has_updates

    try:  # first: the node may write a state between the two reads
        is_behind, problem = has_updates(repos, repo), None
    except MegalfsError as error:
        is_behind, problem = False, str(error)
    states = repos.states.newest(repo.id)
    newest = states[-1].state if states else None
    return {
        "repo": str(repo.id),
        "name": repo.name,
        "description": repo.description,
        "creator": str(repo.creator),
        "external": repo.is_external,
        "followed": repo.is_followed,
        "removed": repo.is_external and repos.is_gone(repo.id),
        "readers": [str(key) for key in repos.access.readers(repo.id) if key != OF_CLUSTER],
        "public": repos.access.may_read(None, repo.id),
        "path": repo.path,
        "seq": newest.seq if newest else 0,
        "refs": len(newest.refs) if newest else 0,
        "here": bool(repo.path) and (not repo.is_external or repos.refs(repo.id) == (newest and newest.refs)),
        "expired": newest is not None and newest.is_expired(_now()),
        "equivocation": [each.hash for each in states] if len(states) > 1 else [],
        "has_updates": is_behind,
        "problem": problem,
        "last_push": push_fields(pushes[-1]) if pushes else None,
        "large_files": len(repos.large_files(repo.id)) if repo.is_external else 0,
        "clones": [clone.path for clone in repos.clones(repo.id)],
        "faults": [
            {"peer": fault.peer, "reason": fault.reason, "count": fault.count}
            for fault in repos.nodes.faults(repo.id)
        ],
    }


def repo_lines(fields: dict[str, object]) -> list[str]:
    """Formats the result of `repo_fields` as text."""
    words = ["external" if fields["external"] else "own", f"state {fields['seq']}"]
    words += (
        ["no longer shared by its owner"] if fields["removed"] else ["followed"] if fields["followed"] else []
    )
    words += ["private"] if fields["readers"] else [] if fields["public"] else ["served only to the cluster"]
    words += [] if fields["here"] or not fields["external"] else ["not here yet"]
    words += [f"{fields['large_files']} large files kept"] if fields["large_files"] else []
    words += repo_find.dht_words(fields)
    words += ["expired"] if fields["expired"] else []
    words += [UPDATES] if fields["has_updates"] else []
    lines = [
        f"{fields['name']} {fields['repo']}",
        f"  {', '.join(words)}",
        f"  by {fields['creator']}" + (f": {fields['description']}" if fields["description"] else ""),
        f"  {fields['url']}",
    ]
    if (last := cast("dict[str, object] | None", fields["last_push"])) is not None:
        lines.append(f"  last push {last['time']} to {last['ref']} by {last['key']}")
    if fields["problem"]:
        lines.append(f"  {fields['path']}: {fields['problem']}")
    if fields["equivocation"]:
        lines.append(
            "  EQUIVOCATION: its creator signed two states that contradict each other; neither is followed"
        )
    faults = cast("list[dict[str, object]]", fields["faults"])
    return lines + [f"  {fault['peer']} {fault['reason']} ({fault['count']} times)" for fault in faults]


def push_fields(push: PushRecord) -> dict[str, object]:
    """The JSON fields of one push."""
    return {
        "time": push.time,
        "ref": push.ref,
        "old": push.old,
        "new": push.new,
        "key": str(push.key),
        "signer": str(push.signer) if push.signer else None,
    }


def _push_row(repo: Repo, push: PushRecord, aliases: Mapping[NodeKey, str]) -> Row:
    """Nodes choose their own `aliases`, so only the key proves an identity."""
    alias = f" ({aliases[push.key]})" if aliases.get(push.key) else ""
    signed = f", signed by {push.signer}" if push.signer else ""
    cells = push.time, push.ref, push.change, f"{push.key}{alias}{signed}"
    fields = {"repo": str(repo.id), "name": repo.name, **push_fields(push)}
    return fields, "{} {} {} by {}".format(*cells), cells


def _now() -> float:
    return time.time()  # noqa: TID251 - compared with a record of another host


def show_list(context: Context) -> int:
    """`repo list`."""
    from megalfs.forge.repos.push_log import read_pushes

    pushes, place = read_pushes(context.root(create=False)), node_place(context)
    left_out = repo_find.dht_state(context)["left_out"] if place else {}
    with open_repos(context, create=False) as repos:
        for repo in repos.all():
            fields = repo_fields(repos, repo, pushes.get(repo.id, ()))
            fields["url"] = clone_url(repo, None if repo.is_external else place)
            fields |= repo_find.dht_fields(left_out, repo.id)
            if context.ui.is_json:
                context.ui.record(fields)
            else:
                for line in repo_lines(fields):
                    context.ui.result(line)
                if fields["readers"]:
                    note_private(context, repo)
        _list_mirrors(context, repos, left_out)
    return 0


def _list_mirrors(context: Context, repos: Repos, left_out: Mapping[str, int]) -> None:
    from megalfs.forge.dht.mirrors import Mirrors

    for mirror in Mirrors(repos).all():
        fields = repo_fields(repos, mirror.as_repo(context.root(create=False).identity.public_key()), ())
        fields |= {"here": True, "mirror_of": str(mirror.url), "url": f"gittorrent::{mirror.url}"}
        fields |= repo_find.dht_fields(left_out, mirror.id)
        if context.ui.is_json:
            context.ui.record(fields)
        else:
            context.ui.result(f"{mirror.name} {mirror.id}")
            context.ui.result(", ".join([f"  mirror of {mirror.url}", *repo_find.dht_words(fields)]))


def show_log(context: Context) -> int:
    """`repo log`."""
    from megalfs.forge.repos.push_log import read_pushes

    with open_repos(context, create=False) as repos:
        repo = named_repo(context, repos)
        aliases = {node.key: node.alias for node in repos.nodes.all()}
    if repo.is_external:
        raise PolicyError(f"the push log of {repo.name!r} is known to its owner only: {repo.creator}")
    pushes = read_pushes(context.root(create=False)).get(repo.id, [])
    context.ui.rows(("DATE", "REF", "CHANGE", "BY"), (_push_row(repo, push, aliases) for push in pushes))
    if not pushes:
        context.ui.note(f"there were no pushes to {repo.name} through this node")
    return 0
