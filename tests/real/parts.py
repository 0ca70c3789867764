"""Third-party programs and libraries for these tests. Each is fetched once and kept in `.cache`.

A package is requested by name, up to three times. If it is unavailable, the tests that need it are skipped with the
reason. With CI=true they are skipped only if the registry does not answer, and fail otherwise.
"""

import fcntl
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import NoReturn

import pytest
from processes import REPOSITORY

CACHE = REPOSITORY / ".cache" / "parts"
IS_CI = os.environ.get("CI") == "true"
TRIES = 3
FETCH_S_MAX = 1200.0
# The messages of pip, npm, micromamba and apt-get for a registry that does not answer.
_SILENCE = re.compile(
    r"connection broken|Connection refused|timed out|Timeout was reached|name resolution"
    r"|Could ?n[o']t (resolve|connect)|ECONNRE|ETIMEDOUT|ENOTFOUND|EAI_AGAIN|\b50[234]\b"
)


@dataclass(frozen=True)
class Part:
    """What to request from a registry, and the program that shows that it is installed."""

    registry: str
    packages: tuple[str, ...]
    program: str
    python: Part | None = None  # for packages of PyPI that have no build for this Python

    def __str__(self) -> str:
        return f"{' '.join(self.packages)} of {self.registry}"


def debian(package: str, program: str) -> Part:
    """A system program, however it was installed."""
    return Part("Debian", (package,), program)


def conda(program: str, *packages: str) -> Part:
    """An environment of its own, made by micromamba."""
    return Part("conda-forge", packages, program)


def npm(program: str, *packages: str) -> Part:
    """A directory of its own with packages for Node.js."""
    return Part("npm", packages, program)


def pip(program: str, *packages: str, python: str = "") -> Part:
    """A virtual environment of its own, of this Python or the given release."""
    return Part("PyPI", packages, program, conda("python", f"python={python}") if python else None)


GIT_LFS = debian("git-lfs", "git-lfs")
GIT_LFS_NEWEST = conda("git-lfs", "git-lfs>=3.7")
CHROMIUM = debian("chromium", "chromium")
PROMETHEUS = debian("prometheus", "prometheus")
MUNGE = debian("munge", "munged")
SLURM = debian("slurm-wlm", "slurmctld")
SLURMD = debian("slurm-wlm", "slurmd")
ACTIONLINT = conda("actionlint", "actionlint", "shellcheck")
GITEA = conda("gitea", "gitea=1.25")
# The oldest git that can share repositories, and a new one. The tests also run with the git of this machine.
GITS = {"oldest": conda("git", "git=2.31.0"), "newest": conda("git", "git>=2.55")}
NEWEST_PYTHON = conda("python", "python=3.15")
FREE_THREADED_PYTHON = conda("python", "python-freethreading=3.14")
LIBTORRENT = pip("python", "libtorrent>=2.1,<2.2", python="3.13")
MICROSOCKS = debian("microsocks", "microsocks")
TOR = debian("tor", "tor")
TORSOCKS = debian("torsocks", "torsocks")
NOSTR_RELAY = pip("nostr-relay", "nostr-relay", python="3.13")
ANVIL = npm(
    "anvil", f"@foundry-rs/anvil-linux-{'arm64' if os.uname().machine == 'aarch64' else 'amd64'}@1.7.1"
)
KUBO = conda("ipfs", "kubo=0.40.1")
ETHEREUM_TOOLS = pip("vyper", "vyper==0.4.3", "rlp==5.0.0", "eth-account", "eth-abi", python="3.13")
BCOIN = npm("bcoin", "--ignore-scripts", "--omit=optional", "bcoin@1.0.2")  # runs without its native code
SYNAPSE = pip("synapse_homeserver", "matrix-synapse==1.163.2")
HUB_CLIENTS = {
    "2.x": pip("hf", "huggingface_hub>=2", "hf_xet>=1.2"),
    "0.36": pip("huggingface-cli", "huggingface_hub==0.36.2", "hf_xet>=1.2"),
    "2.x without xet": pip("hf", "huggingface_hub>=2"),
}
OLD_TRANSFORMERS = pip("transformers", "transformers==4.57.1")
OLDEST_HUB_CLIENT = pip("huggingface-cli", "huggingface_hub==0.20.3")
FIRST_NOTES_CLIENT = pip("huggingface-cli", "huggingface_hub==0.23.5")  # `--local-dir` writes `.huggingface`
OLD_XET_CLIENT = pip("huggingface-cli", "huggingface_hub==0.34.4", "hf_xet==1.1.7")
HF_TRANSFER = pip("huggingface-cli", "huggingface_hub==0.36.2", "hf_transfer")
DATASETS = pip("hf", "datasets>=5")
# Build 6999 downloads with libcurl to a cache of its own. Build 9222 uses cpp-httplib and the Hub's cache.
LLAMA_CPP = {build: conda("llama-embedding", f"llama.cpp={build}=cpu*") for build in ("6999", "9222")}
OLLAMA = conda("ollama", "ollama=*=cpu*")
MINIO = conda("minio", "minio-server")
AZURITE = npm("azurite-blob", "azurite@3.37.0")
CLOUD_STORAGE = pip("gcp-storage-emulator", "gcp-storage-emulator")
ORAS = conda("oras", "oras")
REGISTRY = debian("docker-registry", "docker-registry")
FUSE = debian("fuse3", "fusermount3")
EXFAT = debian("exfat-fuse", "mount.exfat-fuse")
MKFS_EXFAT = debian("exfatprogs", "mkfs.exfat")
MKFS = {"ext4": debian("e2fsprogs", "mkfs.ext4"), "xfs": debian("xfsprogs", "mkfs.xfs")}
BINDFS = debian("bindfs", "bindfs")
RCLONE = conda("rclone", "rclone=1.73")
WGET = debian("wget", "wget")
ARIA2 = debian("aria2", "aria2c")
GGUF = pip("python", "gguf")
HUB_JS = npm("hfjs", "@huggingface/hub@2")
TRANSFORMERS = pip("hf", "transformers>=5.27", "torch>=2.16")
TRAINERS = pip("hf", *TRANSFORMERS.packages, "accelerate", "lightning", "peft")
VLLM = pip("vllm", "vllm==0.36.0")  # tests/heavy/vllm_on_cpu.py replaces private names of this release
OLDER_TORCH = conda("python", "python=3.14", "pytorch=2.10=cpu*", "numpy", "pip")


class MissingError(Exception):
    """A part is unavailable."""


class SilentError(MissingError):
    """Its registry did not answer."""


def need(part: Part) -> Path:
    """The directory with a part's programs; ends the test if the part is unavailable."""
    found = _fetched(part)
    if isinstance(found, SilentError):
        pytest.skip(str(found))
    if isinstance(found, MissingError):
        lack(str(found))
    return found


def lack(reason: str) -> NoReturn:
    """Ends a test that cannot run here. It is skipped with the reason, or fails in CI."""
    if IS_CI:
        pytest.fail(reason)
    pytest.skip(reason)


@cache
def _fetched(part: Part) -> Path | MissingError:
    """As `fetch`; what failed once is not tried again in this process."""
    try:
        return fetch(part)
    except MissingError as missing:
        return missing


def fetch(part: Part) -> Path:
    """The directory with a part's programs. Processes that fetch the same part wait for each other.

    Raises:
        MissingError: the part is unavailable.
    """
    if part.registry == "Debian":
        return _of_the_system(part)
    place = CACHE / re.sub(r"[^\w.-]+", "-", "_".join([part.registry, *part.packages]))
    with alone(place):
        if not (place / "done").exists():
            shutil.rmtree(place, ignore_errors=True)
            _try(part, _COMMANDS[part.registry](part, place))
            (place / "done").touch()
    return place / ("node_modules/.bin" if part.registry == "npm" else "bin")


def _of_the_system(part: Part) -> Path:
    """In CI, installs a missing package. Elsewhere, the error names the command to type."""
    with alone(CACHE / "Debian"):
        path = f"{os.environ['PATH']}:/usr/sbin:/sbin"
        if shutil.which(part.program, path=path) is None:
            if not (IS_CI and os.geteuid() == 0 and shutil.which("apt-get")):
                raise MissingError(f"{part.program} is not installed: apt install {' '.join(part.packages)}")
            _try(part, ["apt-get", "update", "-q"])
            options = ["-q", "-y", "--no-install-recommends", "-o", "DPkg::Lock::Timeout=300"]
            _try(part, ["apt-get", "install", *options, *part.packages])
        found = shutil.which(part.program, path=path)
        if found is None:
            raise MissingError(f"{part} has no {part.program}")
        return Path(found).parent


def _conda(part: Part, place: Path) -> list[str | Path]:
    if shutil.which("micromamba") is None:
        raise MissingError(f"micromamba, which fetches {part}, is not installed: see tests/README.md")
    create = ["micromamba", "create", "-y", "--root-prefix", CACHE / "micromamba", "--prefix", place]
    return [*create, "--override-channels", "--channel", "conda-forge", *part.packages]


def _npm(part: Part, place: Path) -> list[str | Path]:
    if shutil.which("npm") is None:
        raise MissingError(f"npm, which fetches {part}, is not installed: apt install npm")
    place.mkdir()  # npm would look for a directory of packages above it
    return ["npm", "install", "--no-audit", "--no-fund", "--prefix", place, *part.packages]


def _pip(part: Part, place: Path) -> list[str | Path]:
    python = fetch(part.python) / "python" if part.python else sys.executable
    subprocess.run([python, "-m", "venv", "--without-pip", place], check=True)
    install = [sys.executable, "-m", "pip", "--python", place / "bin" / "python", "install", "-q"]
    return [*install, "--disable-pip-version-check", "--no-compile", *part.packages]


_COMMANDS: dict[str, Callable[[Part, Path], list[str | Path]]] = {
    "conda-forge": _conda,
    "npm": _npm,
    "PyPI": _pip,
}


def _try(part: Part, argv: list[str | Path]) -> None:
    """Runs an installer, up to three times."""
    said: list[str] = []
    for _ in range(TRIES):
        done = subprocess.run(
            argv,
            env=os.environ | {"DEBIAN_FRONTEND": "noninteractive"},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=FETCH_S_MAX,
            check=False,
        )
        if done.returncode == 0:
            return
        said.append(done.stdout)
    if all(_SILENCE.search(each) for each in said):
        raise SilentError(f"{part}: the registry did not answer, {TRIES} times")
    raise MissingError(f"{part} cannot be installed: {said[-1].strip()[-500:]}")


@contextmanager
def alone(place: Path) -> Iterator[None]:
    """Processes that make the same place wait for each other."""
    place.parent.mkdir(parents=True, exist_ok=True)
    with place.with_name(f"{place.name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield
