"""A real Kubernetes of two nodes with the image of deploy/Containerfile. It has no way out of its namespaces."""

import hashlib
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from processes import REPOSITORY, wait_until
from real import parts

HELM = parts.conda("helm", "kubernetes-helm")
BUILDAH, MMDEBSTRAP = parts.debian("buildah", "buildah"), parts.debian("mmdebstrap", "mmdebstrap")
PYTHON = parts.conda("python", "python=3.14")
IMAGES = parts.CACHE / "images"
IMAGE = "localhost/megalfs:test"
# The stand-ins for the Containerfile's bases: Debian from this machine's package sources, with conda's Python.
BASES = {
    "docker.io/library/python:3.14": "gcc,libc6-dev",
    "docker.io/library/python:3.14-slim": "libstdc++6",
}
CERTIFICATES = "/etc/ssl/certs/ca-certificates.crt"
WAIT_S = 240.0


def run(*argv, check=True, **options):
    done = subprocess.run(list(map(str, argv)), capture_output=True, text=True, **options)
    assert not (check and done.returncode), f"{argv}: exit {done.returncode}\n{done.stdout}{done.stderr}"
    return done


def buildah(*words, **options):
    return run(
        parts.need(BUILDAH) / "buildah",
        "--root",
        IMAGES / "store",
        "--runroot",
        IMAGES / "run",
        *words,
        **options,
    )


def make_base(name, packages):
    if not buildah("inspect", "--type", "image", name, check=False).returncode:
        return
    sources = [path for path in Path("/etc/apt").rglob("*") if path.suffix in {".list", ".sources"}]
    files = IMAGES / "base.tar"
    run(
        parts.need(MMDEBSTRAP) / "mmdebstrap",
        "--variant=essential",
        f"--include={packages}",
        "",
        files,
        *sources,
    )
    container = buildah("from", "scratch").stdout.strip()
    buildah("add", container, files, "/")
    buildah("add", container, parts.need(PYTHON).parent, "/usr/local")
    pip = {name: value for name, value in os.environ.items() if name == "PIP_INDEX_URL"}
    variables = {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "PIP_CERT": CERTIFICATES, **pip}
    buildah("config", *(f"--env={name}={value}" for name, value in variables.items()), container)
    buildah("commit", "--rm", container, name)
    files.unlink()


def built_image() -> Path:
    """An archive of the image. It is built again only if its sources have changed."""
    sources = [
        "deploy/Containerfile",
        "pyproject.toml",
        "setup.py",
        "README.md",
        "LICENSE",
        "megalfs",
        "megalfs_ext",
    ]
    names = run("git", "ls-files", "-co", "--exclude-standard", *sources, cwd=REPOSITORY).stdout.split()
    digest = hashlib.sha256(b"".join((REPOSITORY / name).read_bytes() for name in names)).hexdigest()
    archive = IMAGES / f"megalfs-{digest[:16]}.tar"
    with parts.alone(IMAGES):
        if not archive.exists():
            IMAGES.mkdir(exist_ok=True)
            for old in IMAGES.glob("*.tar"):
                old.unlink()
            for name, packages in BASES.items():
                make_base(name, packages)
            options = ["--pull-never", "--isolation=chroot", f"--volume={CERTIFICATES}:{CERTIFICATES}:ro"]
            buildah("build", *options, "-t", IMAGE, "-f", "deploy/Containerfile", ".", cwd=REPOSITORY)
            buildah("push", IMAGE, f"docker-archive:{IMAGES}/new.tar:{IMAGE}")
            buildah("rmi", IMAGE)
            (IMAGES / "new.tar").rename(archive)
    return archive


class Cluster:
    """The nodes ku1 and ku2, and a machine outside of Kubernetes that runs kubectl, helm and the publisher."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.home = directory / "home"
        self.script = ["sh", Path(__file__).with_name("kubernetes.sh"), directory]
        self.environ = os.environ | {
            "KUBERNETES_SH_BELOW": str(directory.parent),
            "KUBERNETES_SH_TOOLS": str(parts.CACHE.resolve() / "kubernetes"),
            "MEGALFS_DISCOVER": "false",
            "MEGALFS_HUB_UPSTREAM": "",
        }
        self._programs = f"{Path(sys.executable).parent}:{parts.need(HELM)}"

    def do(self, *words, **options):
        return run(*self.script, *words, env=self.environ, **options)

    def sh(self, command, **options):
        """Runs a shell command outside of Kubernetes."""
        command = (
            f'PATH="{self._programs}:$PATH"; export TMPDIR="$HOME"; set -eu; cd "$HOME" || exit 2; {command}'
        )
        return self.do("run", "sh", "-c", command, **options)

    def out(self, command):
        return self.sh(command).stdout.strip()

    def on(self, node, command):
        return self.do("on", node, "sh", "-c", command).stdout.strip()

    def get(self, what):
        return json.loads(self.out(f"kubectl get -o json {what}"))

    def apply(self, document):
        self.sh("kubectl apply -f -", input=json.dumps(document))

    def events(self, namespace, pod):
        found = self.get(f"-n {namespace} events --field-selector involvedObject.name={pod}")
        return "\n".join(each["message"] for each in found["items"])

    def until(self, check, what):
        try:
            wait_until(check, what, timeout_s=WAIT_S)
        except AssertionError:
            print(self.out("kubectl get pods -A -o wide; kubectl get events -A | tail -n 30"))
            print(
                self.sh(
                    "kubectl -n megalfs logs -l app --all-containers --prefix --tail 25", check=False
                ).stdout
            )
            raise


@contextmanager
def running_cluster(directory: Path) -> Iterator[Cluster]:
    if os.geteuid() != 0:
        pytest.skip("a Kubernetes in namespaces needs root")
    for program in ("micromamba", "apt-get", "ip", "nsenter", "pgrep", "openssl"):
        if shutil.which(program) is None:
            pytest.skip(f"the test cluster needs {program}")
    cluster = Cluster(directory)
    try:
        if (started := cluster.do("start", 2, check=False)).returncode:
            pytest.skip(f"this machine cannot run the test cluster: {started.stderr[-1000:]}")
        cluster.do("import", built_image().resolve())
        yield cluster
    finally:
        cluster.do("stop")
