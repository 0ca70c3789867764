"""`megalfs csi`: the plugin that gives Kubernetes pods the models of this machine's node as volumes."""

import threading
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.cli.arguments import add_command, seconds
from megalfs.cli.ui import rate_text, size_text
from megalfs.errors import ConfigError

if TYPE_CHECKING:
    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context
    from megalfs.engine.protocol.health import Kept

ASK_S_MAX = 30.0


def add_commands(commands: Commands) -> None:
    """Adds `csi`."""
    csi = add_command(
        commands, "csi", _serve, "mount kept names in Kubernetes pods; the Helm chart runs this"
    )
    csi.add_argument(
        "rules", type=Path, metavar="RULES", help="a JSON file with the names that each namespace may use"
    )
    csi.add_argument("--node-name", required=True, metavar="NAME", help="this machine's name in Kubernetes")
    csi.add_argument(
        "--kubelet-dir",
        type=Path,
        default=Path("/var/lib/kubelet"),
        metavar="DIR",
        help="the kubelet's directory (/var/lib/kubelet)",
    )
    csi.add_argument(
        "--grace",
        type=seconds,
        default=3600.0,
        metavar="TIME",
        help="how long a model stays after its last pod (1h)",
    )


def _serve(context: Context) -> int:
    import logging

    from megalfs.engine.net.extras import add_packages
    from megalfs.engine.node.local_node import post_machine
    from megalfs.keep.csi.rules import read_rules
    from megalfs.keep.csi.volumes import Volumes

    if not (find_spec("grpc") and find_spec("google") and find_spec("google.protobuf")):
        raise ConfigError("the plugin needs the extra csi", hint=add_packages("grpcio", "protobuf"))
    from megalfs.keep.csi.server import serving

    args, settings = context.args, context.settings()

    def post(body: object) -> object:
        return post_machine(settings, "/v1/local/keep", timeout_s=ASK_S_MAX, body=body)["kept"]

    read_rules(args.rules)
    logging.getLogger("megalfs.keep.csi").setLevel(logging.INFO)
    volumes = Volumes(post, args.rules, grace_s=args.grace, progress=_progress)
    with serving(volumes, args.kubelet_dir.absolute() / "plugins_registry", args.node_name) as path:
        context.ui.note(f"serving volumes at {path}; ctrl-c stops")
        with suppress(KeyboardInterrupt):  # also SIGTERM; the mounts stay
            threading.Event().wait()
    return 0


def _progress(kept: Kept) -> str:
    if not kept.bytes:
        return "looking for its files"
    return f"{size_text(kept.done)} of {size_text(kept.bytes)}, {rate_text(kept.rate, 1)}"
