"""Reads the manifest of a registry: an artifact of plain files, as oras and ModelPack push it, or a model of Ollama.

The `urls` of a layer are ignored, since a registry does not check them.
"""

import hashlib
import re
from collections import Counter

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
_BESIDE_MODEL = re.compile(r"\.(?:docs?|code|dataset|license)\.")
# The names of layers without one, by the end of their media type. Most are those of Docker's first format for models.
_NAMES = {
    "gguf.v3": "model.gguf",
    "gguf.v3.lora": "lora.gguf",
    "gguf": "model.gguf",
    "mmproj": "mmproj.gguf",
    "safetensors": "model.safetensors",
    "license": "LICENSE",
    "chat.template.jinja": "chat_template.jinja",
    "octet-stream": "layer.bin",
    "json": "layer.json",
    "text/plain": "layer.txt",
}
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
        PolicyError: it is an index or a container image.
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
    layers = manifest.layers or []
    paths = [
        next((notes[key] for key in _PATHS if (notes := each.annotations or {}).get(key)), "")
        for each in layers
    ]
    if "" in paths and is_of_ollama:
        raise PolicyError(f"{address} is a model of Ollama", hint="begin its address with ollama://")
    if "" in paths and manifest.config is not None and manifest.config.media_type in _IMAGE_CONFIGS:
        raise PolicyError(f"{address} is a container image, and megalfs unpacks no archives")
    names = iter(
        _own_names([each for each, path in zip(layers, paths, strict=True) if not path], taken=paths)
    )
    return [
        _entry(each, path.removeprefix("./") or next(names)) for each, path in zip(layers, paths, strict=True)
    ]


def _entry(layer: _Layer, path: str) -> Entry:
    kind, digest = layer.media_type, _DIGEST.match(layer.digest)
    if (layer.annotations or {}).get(_UNPACK) == "true" or _ARCHIVE.match(kind):
        fault = f"it is an archive ({escape_for_terminal(kind[:100])}), and megalfs unpacks none"
        return Entry(path, layer.size, fault=fault, is_needed=not _BESIDE_MODEL.search(kind))
    if digest is None:
        return Entry(path, layer.size, fault=f"its digest is no SHA-256: {layer.digest[:80]!r}")
    return Entry(path, layer.size, Oid.parse(digest[1]))


def _own_names(layers: list[_Layer], *, taken: list[str]) -> list[str]:
    """Names layers by their media types. Those of one type are numbered as shards, which llama.cpp needs."""
    plain = [_name_of(each.media_type) for each in layers]
    totals, seen, names = Counter(plain), Counter[str](), []
    for name in plain:
        seen[name] += 1
        stem, dot, suffix = name.rpartition(".") if "." in name else (name, "", "")
        is_alone = totals[name] == 1 and name not in taken
        names.append(name if is_alone else f"{stem}-{seen[name]:05}-of-{totals[name]:05}{dot}{suffix}")
    return names


def _name_of(media_type: str) -> str:
    kind = media_type.partition(";")[0].strip().lower()
    known = (name for end, name in _NAMES.items() if f"/{kind}".endswith((f".{end}", f"/{end}")))
    words = re.findall(r"[a-z0-9-]+", kind.rpartition("/")[2].removeprefix("vnd."))
    return next(known, ".".join(words)[-100:].lstrip(".-") or "layer.bin")


def _oid(address: Address, layer: _Layer) -> Oid:
    if (found := _DIGEST.match(layer.digest)) is None:
        raise PolicyError(f"{address} has a layer whose digest is no SHA-256: {layer.digest[:80]!r}")
    return Oid.parse(found[1])
