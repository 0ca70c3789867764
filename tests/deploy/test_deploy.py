"""The files of deploy/: each is read by its target program, if that program runs here."""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from kubernetes_validate import validate
from machines import lan
from processes import REPOSITORY, Megalfs, ask, free_port, wait_until

from megalfs.cli.main import make_parser
from megalfs.config import load
from megalfs.version import __version__

__all__ = ["lan"]

DEPLOY = REPOSITORY / "deploy"


def needs(program: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(shutil.which(program) is None, reason=f"{program} is not installed")


def run(*argv: object, cwd: Path | None = None) -> str:
    """Runs a program that must succeed, and returns its output."""
    done = subprocess.run(list(map(str, argv)), cwd=cwd, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, f"{argv}: {done.stdout}{done.stderr}"
    return done.stdout + done.stderr


@needs("systemd-analyze")
def test_systemd_reads_the_units(tmp_path: Path) -> None:
    for name in ("megalfs.service", "megalfs.socket"):
        text = (DEPLOY / name).read_text().replace("ExecStart=megalfs ", "ExecStart=/bin/true ")
        (tmp_path / name).write_text(text)
    said = run("systemd-analyze", "verify", "--man=no", *tmp_path.iterdir())
    assert "megalfs" not in said, said


@pytest.mark.long
def test_wheels_are_built_only_with_their_compiled_parts(tmp_path: Path) -> None:
    """For each installed Python, a wheel is built, checked by auditwheel, installed elsewhere and examined."""
    environ = {name: value for name, value in os.environ.items() if name != "MEGALFS_PURE"}
    build = [sys.executable, "setup.py", "build_ext", "--build-lib", tmp_path, "--build-temp", tmp_path]
    for refused in ({"CC": "/bin/false"}, {"MEGALFS_RELEASE": "1"}):
        refused |= environ | {"MEGALFS_PURE": "1"}
        done = subprocess.run(build, cwd=REPOSITORY, env=refused, capture_output=True, text=True)
        assert done.returncode, "a build needs its kernels, and a release its scheduler too"
    done = subprocess.run(["make", "wheels"], cwd=REPOSITORY, env=environ, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert any(line.startswith("dist/megalfs-") for line in done.stdout.splitlines())


@needs("systemd-socket-activate")
def test_systemd_hands_over_the_port(megalfs: Megalfs) -> None:
    """A client that connects while the node starts waits, and gets its answer."""
    port = free_port()
    megalfs.prefix = ["systemd-socket-activate", "--listen", f"127.0.0.1:{port}"]
    for name in ("HOME", "PYTHONPATH", "MEGALFS_DISCOVER"):
        megalfs.prefix += ["--setenv", f"{name}={megalfs.environ[name]}"]
    node = megalfs.start("tracker", "--json")
    wait_until(lambda: "Listening on" in node.err, "the port is open")
    assert ask(f"127.0.0.1:{port}", "/healthz").status == 200


def containers(document: Any) -> Iterator[dict[str, Any]]:
    """The containers of a Kubernetes document, at any depth."""
    if isinstance(document, dict):
        for name, value in document.items():
            if name in {"containers", "initContainers"}:
                yield from value
            yield from containers(value)
    elif isinstance(document, list):
        for value in document:
            yield from containers(value)


def test_kubernetes_reads_its_file(tmp_path: Path) -> None:
    documents = list(yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text()))
    for document in documents:
        validate(document, "1.33", strict=True)
    ours = [each for each in containers(documents) if each["image"] == "megalfs" and "args" in each]
    assert len(ours) == 3
    for each in ours:
        argv = [re.sub(r"\$\(\w+\)", "10.0.0.1", argument) for argument in each["args"]]
        assert make_parser().parse_args(argv).run
    (settings,) = [each["data"] for each in documents if each["kind"] == "ConfigMap"]
    loaded = {}
    for name in ("config.toml", "tracker.toml"):
        (tmp_path / name).write_text(settings[name])
        loaded[name] = load(flags={}, environ={}, files=[tmp_path / name])
    assert loaded["config.toml"].keep == ("llama-4-scout",)
    assert all(each.allow_keys and each.cluster_secret and each.read_token for each in loaded.values())
    assert "Secret" not in {each["kind"] for each in documents}


def test_the_chart_has_the_version_of_the_program() -> None:
    chart = yaml.safe_load((DEPLOY / "chart/Chart.yaml").read_text())
    assert chart["version"] == __version__.partition(".dev")[0]


def test_kubernetes_admits_the_pods() -> None:
    """Critical pods need a quota on GKE (admiraltyio/admiralty#124), and host paths a privileged namespace."""
    kinds = {each["kind"]: each for each in yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text())}
    node = kinds["DaemonSet"]["spec"]["template"]["spec"]
    (scope,) = kinds["ResourceQuota"]["spec"]["scopeSelector"]["matchExpressions"]
    assert node["priorityClassName"] in scope["values"]
    assert kinds["Namespace"]["metadata"]["labels"]["pod-security.kubernetes.io/enforce"] == "privileged"
    assert kinds["Pod"]["spec"]["nodeSelector"] == node["nodeSelector"]


def test_the_image_is_built_from_a_clone_alone() -> None:
    text = (DEPLOY / "Containerfile").read_text()
    sources = [
        name for line in re.findall(r"^COPY ([^-].*) \S+$", text, re.MULTILINE) for name in line.split()
    ]
    assert "pyproject.toml" in sources
    assert all((REPOSITORY / name).exists() for name in sources)
    build, final = re.findall(r"^FROM \S+:([\d.]+)", text, re.MULTILINE)
    assert build == final


def test_the_image_runs_a_valid_command_with_a_writable_volume() -> None:
    text = (DEPLOY / "Containerfile").read_text()
    program, command = (
        json.loads(each) for each in re.findall(r"^(?:ENTRYPOINT|CMD) (.*)$", text, re.MULTILINE)
    )
    user, volume = (re.search(rf"^{word} (.*)$", text, re.MULTILINE)[1] for word in ("USER", "VOLUME"))
    assert f"install -d -o {user.replace(':', ' -g ')} {volume}\n" in text, (
        "the image's user may write to the model volume"
    )
    assert program == ["megalfs"]
    assert make_parser().parse_args(command).run


def test_a_slurm_job_begins_with_its_models(megalfs: Megalfs) -> None:
    """Prolog and epilog need no Slurm command, and never fail. tests/real runs them in a real Slurm."""
    (megalfs.directory / "model").write_bytes(b"m" * 1000)
    megalfs.ok("publish", "model", "--name", "m")
    megalfs.serve("node", "start", "--addr", "127.0.0.1:0")
    note = megalfs.directory / "jobs" / "7"
    environ = megalfs.environ | {
        "SLURM_JOB_ID": "7",
        "MEGALFS_ROOT": str(megalfs.root),
        "MEGALFS_JOBS": str(note.parent),
    }

    def run_script(name: str, comment: str = "") -> str | None:
        env = environ | {"SLURM_JOB_COMMENT": comment}
        subprocess.run([DEPLOY / name], cwd=megalfs.directory, env=env, timeout=60, check=True)
        return note.read_text() if note.exists() else None

    assert run_script("prolog.sh", "submodels=3") is None
    assert run_script("prolog.sh", "two lines\r\nmodels=m\r\n") == ""
    pinned = Path(megalfs.ok("keep", "--as", "slurm-7", "--wait", "1m").out.strip())
    assert pinned.parent == megalfs.root / "models" / ".versions" / "m"
    assert megalfs.ok("keep", "--as", "slurm-8").out == ""
    assert run_script("epilog.sh") is None
    wait_until(lambda: not pinned.parent.exists(), "the model is removed when the job ends")
    run_script("prolog.sh", "models=no-such")
    assert "no-such" in megalfs.run("keep", "--as", "slurm-7", "--wait", "1m").err
    for comment in ("models=--help", "models=$(id)", "models=*"):
        assert "invalid model name" in run_script("prolog.sh", comment)
