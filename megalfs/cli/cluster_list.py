"""`megalfs ls --cluster`: the names and the published paths of all members."""

from typing import TYPE_CHECKING, Any

from megalfs.cli.checkpoints import checkpoint_row, cluster_checkpoints
from megalfs.cli.cluster_calls import ask_cluster
from megalfs.cli.ui import count_text, date_text, size_text
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.errors import UsageError

if TYPE_CHECKING:
    from megalfs.cli.context import Context
    from megalfs.cli.ui import Row
    from megalfs.engine.node.node import PeerNode


def list_cluster(context: Context) -> int:
    """Prints the names first."""

    async def work(node: PeerNode) -> dict[str, Any]:
        from megalfs.fleet.inventory import cluster_inventory

        return await cluster_inventory(node)

    if not context.settings().cluster_secret:
        raise UsageError("this machine is in no cluster", hint="megalfs cluster join FILE")
    answer, ui = ask_cluster(context, "/v1/local/inventory", {}, work), context.ui
    checkpoints = {(each["name"], each["oid"]): each for each in cluster_checkpoints(context)}
    rows = (_row(each, checkpoints.get((each["name"], each["oid"]))) for each in answer["rows"])
    ui.rows(("NAME OR PATH", "VERSION", "SIZE", "FROM", "DATE", "COPIES"), rows)
    if not answer["rows"]:
        ui.note("no member publishes anything")
    if answer["is_partial_list"]:
        ui.warn(f"no tracker has listed the members, so only {answer['members']} of them were asked")
    return 0


def _row(row: dict[str, Any], checkpoint: dict[str, Any] | None) -> Row:
    if checkpoint:
        row |= {"size": checkpoint["size"], "copies": checkpoint["copies"], "publisher": checkpoint["by"]}
    what = row["name"] or row["path"] + ("/" if row["kind"] == "tree" else "")
    size = size_text(row["size"]) if row["copies"] else "-"
    cells = [row["oid"][:12], size, row["publisher"], date_text(row["at"])]
    if checkpoint:
        return row, checkpoint_row(checkpoint)[1], [f"{what} (checkpoint)", *cells, str(row["copies"])]
    line = "  ".join([what, *cells, count_text(row["copies"], "copy", "copies")])
    return row, escape_for_terminal(line), [what, *cells, str(row["copies"])]
