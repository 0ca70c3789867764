"""`megalfs auth`: the key of this node, and of its user on Nostr."""

import sys
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.cli.arguments import add_command, add_group
from megalfs.errors import BusyError, NotFoundError

if TYPE_CHECKING:
    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context
    from megalfs.engine.protocol.signing import SigningKey
    from megalfs.syntax.node_key import NodeKey


def add_commands(commands: Commands) -> None:
    """Adds the commands of this family."""
    actions = add_group(commands, "auth", "the key of this node")
    add_command(actions, "init", _init, "make this machine's key; never replaces one")
    add_command(actions, "show", _show, "print this machine's key")
    add_command(
        actions,
        "renew",
        _renew,
        "make another key, such as when another machine has the same one; the old one is kept",
    )
    cluster = add_command(
        actions,
        "new-cluster",
        _new_cluster,
        "write the secret that authenticates the machines of a cluster",
    )
    cluster.add_argument("file", type=Path, metavar="FILE", help="must not exist")
    export = add_command(actions, "export", _export, "the key in a form that other programs can sign with")
    export.add_argument(
        "--ssh",
        type=Path,
        required=True,
        metavar="FILE",
        help="an OpenSSH private key, for git push --signed; must not exist",
    )
    add_command(
        actions,
        "import-nostr",
        _import_nostr,
        "sign issues and patches with your Nostr key; asks for nsec1...",
    )


def _init(context: Context) -> int:
    root = context.root(create=True)
    _print(context, root.identity.create_key().public)
    context.ui.note(f"made a key in {root.host}; anyone who reads it can sign as this node")
    return 0


def _renew(context: Context) -> int:
    root = context.root(create=False)
    if (running := root.processes.read_node()) is not None:
        raise BusyError(f"a node runs with the old key (pid {running.owner.pid})", hint="megalfs node stop")
    _print(context, root.identity.renew_key().public)
    context.ui.note("machines that trust this node need the new key in their setting trusted_keys")
    return 0


def _show(context: Context) -> int:
    _print(context, key := _load(context).public)
    if not context.ui.is_json:
        context.ui.note(f"its SHA-1, for gittorrent:// URLs: {key.sha1.hex()}")
    return 0


def _new_cluster(context: Context) -> int:
    import secrets

    from megalfs.engine.disk.files import write_new
    from megalfs.engine.disk.os_errors import map_os_errors
    from megalfs.engine.net.peer.sealed import SECRET_BYTES

    path = context.args.file.absolute()
    with map_os_errors(f"cannot write {str(path)!r}"):
        if not write_new(path, f"{secrets.token_hex(SECRET_BYTES)}\n".encode()):
            raise BusyError(f"{str(path)!r} exists", hint="a secret is never replaced; choose another file")
    if context.ui.is_json:
        context.ui.record({"path": str(path)})
    context.ui.note(f'copy it to each machine, and set cluster_secret = "{path}" there')
    return 0


def _export(context: Context) -> int:
    from megalfs.engine.disk.files import write_new
    from megalfs.engine.disk.os_errors import map_os_errors
    from megalfs.forge.repos.server import ssh_public_key

    private, path = _load(context), context.args.ssh.absolute()
    with map_os_errors(f"cannot write the key {str(path)!r}"):
        if not write_new(path, _openssh(private)):
            raise BusyError(f"{str(path)!r} exists", hint="a key is never replaced; choose another file")
    if context.ui.is_json:
        context.ui.record({"path": str(path), "ssh": ssh_public_key(private.public)})
    else:
        context.ui.result(ssh_public_key(private.public))
        context.ui.note(f"anyone who reads {path} can sign as this node")
        context.ui.note(f"git config gpg.format ssh; git config user.signingKey {path}; git push --signed")
    return 0


def _import_nostr(context: Context) -> int:
    """Reads the key from the terminal or stdin, because all users of a machine can see arguments."""
    from megalfs.forge.board.core import bech32
    from megalfs.forge.board.note_authors import keep_nostr_key

    if sys.stdin.isatty():
        from getpass import getpass

        text = getpass("nsec1...: ")
    else:
        text = sys.stdin.readline()
    root = context.root(create=True)
    path, author = keep_nostr_key(
        root, root.identity.load_or_create_key(), bech32.decode("nsec", text.strip())
    )
    public = bech32.encode("npub", bytes.fromhex(author.pubkey))
    context.ui.answer({"npub": public, "path": str(path)}, public)
    context.ui.note(
        f"this key now signs your issues and patches; delete {path} to use the node's own key again"
    )
    return 0


def _openssh(private: SigningKey) -> bytes:
    from cryptography.hazmat.primitives import serialization as form
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    key = Ed25519PrivateKey.from_private_bytes(private.seed)
    return key.private_bytes(form.Encoding.PEM, form.PrivateFormat.OpenSSH, form.NoEncryption())


def _load(context: Context) -> SigningKey:
    root = context.root(create=False)
    private = root.identity.load_key()
    if private is None:
        raise NotFoundError(f"no key in {str(root.host)!r}", hint="megalfs auth init makes one")
    return private


def _print(context: Context, key: NodeKey) -> None:
    if context.ui.is_json:
        context.ui.record({"key": key.did, "peer_id": key.peer_id, "sha1": key.sha1.hex()})
    else:
        context.ui.result(key.did)
        context.ui.note(f"the same key as a peer id: {key.peer_id}")
