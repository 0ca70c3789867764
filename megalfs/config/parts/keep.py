"""The settings of keep/. The names in `keep` stay as they are typed: `keep/configured.py` parses them."""

import re
from typing import Annotated

from msgspec import Meta

from megalfs.config.keys import Form, Mark, Part, optional
from megalfs.config.units import Duration, duration_text, parse_bytes, parse_duration, size_text
from megalfs.config.values import AbsolutePath
from megalfs.errors import ConfigError


def _catalog(text: str) -> str:
    if not re.match(r"(?:s3|gs|az|https?|oci|ollama)://", text):
        raise ConfigError(f"not a prefix of addresses: {text[:80]!r}", hint="s3://models/llama is one")
    return text


class Subscriptions(Part, frozen=True):
    title = "subscriptions"

    keep: Annotated[
        tuple[str, ...],
        Mark.CHANGEABLE,
        """Names that `node start` keeps on this machine, in the newest version signed by a followed key. A new
        version replaces the previous one when it is whole. "hf://org/model" is a model of the Hugging
        Face Hub. `megalfs keep` adds more names. "llama@canary" follows that channel while it is published and
        `llama` otherwise, at the path `llama`.""",
    ] = ()
    catalogs: Annotated[
        tuple[str, ...],
        Form(_catalog),
        Mark.CHANGEABLE,
        """Prefixes such as "s3://models" or "oci://registry.example.org/team". `megalfs keep` takes only buckets,
        URLs and registries below them, since the node reads with its own login. "ollama://" allows all of
        Ollama's library.""",
    ] = ()
    requester_pays: Annotated[
        tuple[str, ...],
        Form(_catalog),
        """Buckets such as "s3://models" or "gs://models" that charge their readers, and for which you agree to pay.
        For gs://, the project of the login pays, or the one in GOOGLE_CLOUD_PROJECT.""",
    ] = ()
    keep_dir: Annotated[
        AbsolutePath,
        """The directory for kept names, such as "/srv/models": the name `llama` is /srv/models/llama. "": `models`
        in the root.""",
    ] = ""
    keep_quota: Annotated[
        int | None,
        Form(optional(parse_bytes), size_text, decimals=6),
        Mark.CHANGEABLE,
        """Bytes that kept names and stored versions may use in keep_dir. "": no quota. Kept names never use
        the last 5% of the disk.""",
    ] = None
    copies: Annotated[
        int,
        Meta(ge=1, le=64),
        Mark.CHANGEABLE,
        """How many machines hold each file of a version that this node uploads or pins. With fewer machines, one copy
        is enough until the repair makes more. Checkpoints have their own `copies=`.""",
    ] = 2
    keep_reread: Annotated[
        Duration,
        Mark.CHANGEABLE,
        """The node reads each file of its kept names and stored versions again within this time, at 8 to 100 MB/s, and
        replaces those that the disk has damaged. "0s": never.""",
    ] = 7 * 86400.0
    keep_grace: Annotated[
        float | None,
        Form(optional(parse_duration), duration_text, decimals=6),
        Mark.CHANGEABLE,
        """How long each replaced version stays, for programs that are loading it. A version goes sooner if space is
        needed, and later if a program has it open. "": the last two replaced versions stay for an hour, or all of
        them if keep_versions is set. On a network file system they stay until `megalfs gc`.""",
    ] = None
    keep_load_wait: Annotated[
        Duration,
        Mark.CHANGEABLE,
        """The path of a name moves to a new version when no file of the old one was opened for so long, or 10 s
        after a complete load. "0s": at once.""",
    ] = 300.0
    keep_versions: Annotated[
        int,
        Meta(ge=0, le=1000),
        Mark.CHANGEABLE,
        """How many earlier versions of each name stay as long as there is room, so that going back to one fetches
        nothing (`megalfs publish --version`).""",
    ] = 0
    keep_hook: Annotated[
        str,
        Mark.CHANGEABLE,
        """A shell command to run when a name leads to a new version, with MEGALFS_NAME, MEGALFS_PATH, MEGALFS_STEP and
        MEGALFS_OLD. It is repeated for up to 10 minutes until it ends with 0. A failure stops `megalfs rollout`.
        All machines run it at nearly the same time: a hook that restarts a server interrupts the service.""",
    ] = ""
