"""Reads the manifest of a registry: an artifact of plain files, as oras and ModelPack push it, or a model of Ollama.

The `urls` of a layer are ignored, since a registry does not check them.
"""

from __future__ import annotations

import hashlib
import re

import msgspec
from msgspec import Struct

from megalfs.catalogs.core.addresses import Address
from megalfs.catalogs.core.listing import Entry, Listing
from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.errors import IntegrityError, PolicyError, RemoteProtocolError

MANIFEST_TYPES = (
    "application/vnd.oci.image.manifest.v1+json",
    "application/vnd.docker.distribution.manifest.v2+json",
)
# Without these in `Accept`, a registry says that an index does not exist, or picks one of its images.
INDEX_TYPES = (
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.docker.distribution.manifest.list.v2+json",
)
_IMAGE_CONFIGS = (
    "application/vnd.oci.image.config.v1+json",
    "application/vnd.docker.container.image.v1+json",
)
_PATHS = ("org.cncf.model.filepath", "org.cnai.model.filepath", "org.opencontainers.image.title")
_UNPACK = (
    "io.deis.oras.content.unpack"  # oras calls plain files `layer.v1.tar` too, and marks archives with this
)
_ARCHIVE = re.compile(
    r"application/vnd\.(?:cncf\.model|cnai\.model|kitops|docker\.(?:ai|image))\..*[.+]tar(?:[.+]\w+)?\Z"
)
_DIGEST = re.compile(r"sha256:([0-9a-f]{64})\Z")
_OLLAMA = "application/vnd.ollama."


class _Layer(Struct, rename="camel"):
    digest: str
    size: int
    media_type: str = ""
    annotations: dict[str, str] | None = None


class _Manifest(Struct, rename="camel"):
    schema_version: int = 0
    config: _Layer | None = None
    layers: list[_Layer] | None = None
    manifests: list[object] | None = None


def listing_of(address: Address, content: bytes) -> Listing:
    """The files of a manifest. For Ollama, they have the paths of its store, and the manifest comes last.

    Raises:
        IntegrityError: the manifest does not have the address's digest.
        PolicyError: it has anything but plain files.
    """
    oid = Oid(hashlib.sha256(content).digest())
    if address.digest not in {None, oid}:
        raise IntegrityError(f"the registry sent another manifest for {address}")
    try:
        manifest = msgspec.json.decode(content, type=_Manifest)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise RemoteProtocolError(f"{address} has a malformed manifest: {error}") from error
    if manifest.manifests is not None:
        raise PolicyError(
            f"{address} is an index of several manifests", hint="name one of them by @sha256:DIGEST"
        )
    if manifest.schema_version != 2 or manifest.layers is None:
        raise PolicyError(f"{address} has a manifest of an unknown kind")
    is_of_ollama = any(layer.media_type.startswith(_OLLAMA) for layer in manifest.layers)
    if address.scheme != "ollama":
        return Listing(tuple(_files(address, manifest, is_of_ollama=is_of_ollama)))
    if not is_of_ollama or manifest.config is None:
        raise PolicyError(f"{address} is no model of Ollama with weights of its own")
    blobs = {(_oid(address, each), each.size): None for each in (manifest.config, *manifest.layers)}
    path = f"manifests/{address.host}/{address.path}/{address.tag}"
    entries = [Entry(f"blobs/sha256-{blob}", size, blob) for blob, size in blobs]
    return Listing((*entries, Entry(path, len(content), oid)), contents={path: content})


def _files(address: Address, manifest: _Manifest, *, is_of_ollama: bool) -> list[Entry]:
    entries = []
    for layer in manifest.layers or ():
        notes = layer.annotations or {}
        path = next((notes[key] for key in _PATHS if notes.get(key)), None)
        shown, kind = escape_for_terminal((path or "")[:300]), escape_for_terminal(layer.media_type[:100])
        if path is None and is_of_ollama:
            raise PolicyError(f"{address} is a model of Ollama", hint="begin its address with ollama://")
        if path is None and manifest.config is not None and manifest.config.media_type in _IMAGE_CONFIGS:
            raise PolicyError(f"{address} is a container image, and megalfs unpacks no archives")
        if notes.get(_UNPACK) == "true" or _ARCHIVE.match(layer.media_type):
            raise PolicyError(
                f"{address} has the archive '{shown}' ({kind}), and megalfs unpacks none",
                hint="push each file as a layer of its own",
            )
        if path is None:
            raise PolicyError(f"{address} has a layer without a file name ({kind})")
        entries.append(Entry(path.removeprefix("./"), layer.size, _oid(address, layer)))
    return entries


def _oid(address: Address, layer: _Layer) -> Oid:
    if (found := _DIGEST.match(layer.digest)) is None:
        raise PolicyError(f"{address} has a layer whose digest is no SHA-256: {layer.digest[:80]!r}")
    return Oid.parse(found[1])
