"""Installs megalfs in the ways that README.md names, and uses each installation outside of the checkout."""

import os
import shutil
import subprocess
import sys
import sysconfig
import tomllib
from collections.abc import Callable
from pathlib import Path

import pytest
from hf_clients import hf_client
from machines import Lan, lan
from pages import type_page
from processes import REPOSITORY, environment
from real.parts import NEWEST_PYTHON, need, pip

from megalfs.version import __version__

__all__ = ["lan"]

PIPX = pip("pipx", "pipx")
UV = pip("uv", "uv")
AUDITWHEEL = pip("auditwheel", "auditwheel", "patchelf")
TOOLS = ("pip", "pipx", "uv")
PROJECT = tomllib.loads((REPOSITORY / "pyproject.toml").read_text(encoding="utf-8"))["project"]
EXTRAS = ",".join(sorted(PROJECT["optional-dependencies"].keys() - {"dev", "release", "bench"}))
Run = Callable[..., str]


@pytest.fixture(scope="module")
def place(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("install")


@pytest.fixture(scope="module")
def run(place: Path) -> Run:
    environ = environment(place) | {
        "HOME": str(Path.home()),  # pip's settings and cache
        "PATH": os.environ["PATH"],
        "MEGALFS_ROOT": str(place / "root"),
        "MEGALFS_PURE": "1",
        "PIP_COMPILE": "0",
        "PIP_DISABLE_PIP_VERSION_CHECK": "1",
        "PIPX_HOME": str(place / "pipx"),
        "PIPX_BIN_DIR": str(place / "bin"),
        "PIPX_MAN_DIR": str(place / "man"),
        "UV_TOOL_DIR": str(place / "uv"),
        "UV_TOOL_BIN_DIR": str(place / "uv-bin"),
        "UV_PYTHON_DOWNLOADS": "never",
        "XDG_DATA_HOME": str(place / "share"),
    }
    del environ["PYTHONPATH"], environ["XDG_CONFIG_HOME"]

    def run(*argv: object, cwd: Path = place, code: int = 0) -> str:
        done = subprocess.run(list(map(str, argv)), cwd=cwd, env=environ, capture_output=True, text=True)
        assert done.returncode == code, f"{argv}\n{done.stdout}\n{done.stderr}"
        return done.stdout + done.stderr

    return run


@pytest.fixture(scope="module")
def clone(place: Path, run: Run) -> Path:
    """A repository with the checkout's sources and nothing that was built."""
    clone = place / "clone"
    for name in run("git", "ls-files", "-co", "--exclude-standard", cwd=REPOSITORY).splitlines():
        if (REPOSITORY / name).is_file():
            (clone / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(REPOSITORY / name, clone / name)
    for command in ("init -q", "add .", "-c user.name=Ann -c user.email=ann@example.org commit -qm sources"):
        run("git", *command.split(), cwd=clone)
    return clone


@pytest.fixture(scope="module")
def wheel(place: Path, run: Run, clone: Path) -> Path:
    run(sys.executable, "-m", "pip", "wheel", "--no-deps", "-w", place, ".", cwd=clone)
    return next(place.glob("megalfs-*.whl"))


@pytest.fixture(scope="module")
def release(run: Run, clone: Path) -> Path:
    """The wheel of `make wheels` for this Python. It takes minutes, since its scheduler is compiled."""
    tools = os.path.relpath(need(AUDITWHEEL).parent, clone)
    run("env", "-u", "MEGALFS_PURE", "scripts/wheels", tools, sysconfig.get_python_version(), cwd=clone)
    return next((clone / "dist").glob("megalfs-*.whl"))


def use(run: Run, place: Path, programs: Path) -> None:
    """Runs what needs the kernels, the extra s3, and the dependencies that are imported late."""
    (place / "data").mkdir(exist_ok=True)
    (place / "data" / "a.txt").write_text("hello")
    link = run(programs / "megalfs", "publish", "-q", "data", "--exclude", "*.log").strip()
    assert run(programs / "megalfs", "pull", "-q", link, "-o", "-", "--no-share") == "hello"
    assert "guitar" in run(programs / "megalfs", "receive", "1234-gitar-lemon-river", code=2)
    where = run(programs / "python", "-c", "import boto3, megalfs_ext._kernels as k; print(k.__file__)")
    assert where.startswith(str(programs.parent))
    assert (programs / "git-remote-p2p").exists()
    assert run(Path(where.strip()).with_name("agent-starter"), "1", "/bin/echo", "started") == "started\n"


def install(run: Run, place: Path, tool: str, spec: str, cwd: Path) -> tuple[Path, Path]:
    """Returns the programs of the new environment, and the directory that a user has on the PATH."""
    venv = place / {"pip": "venv", "pipx": "pipx/venvs/megalfs", "uv": "uv/megalfs"}[tool]
    shutil.rmtree(venv, ignore_errors=True)
    if tool == "pip":
        run(sys.executable, "-m", "venv", "--without-pip", venv)
        run(sys.executable, "-m", "pip", "--python", venv / "bin" / "python", "install", spec, cwd=cwd)
    elif tool == "pipx":
        run(need(PIPX) / "pipx", "install", spec, cwd=cwd)
    else:
        run(need(UV) / "uv", "tool", "install", "--force", "--python", sys.executable, spec, cwd=cwd)
    return venv / "bin", place / {"pip": "venv/bin", "pipx": "bin", "uv": "uv-bin"}[tool]


def type_the_readme(lan: Lan, commands: Path) -> None:
    """Types README.md on machines that have only the installed megalfs and the Hub's client."""
    path = f"{commands}:/usr/sbin:/usr/bin:/sbin:/bin:{hf_client(lan['bob'].home, '').bin}"
    type_page(lan, "README.md", lambda step: lan[step.machine].environ.update(PATH=path))


@pytest.mark.parametrize(
    ("tool", "source"),
    [
        ("pip", "clone"),
        *((tool, source) for source in ("wheel", "git") for tool in TOOLS),
        *(pytest.param(tool, "release", marks=pytest.mark.long) for tool in TOOLS),
    ],
)
def test_install_with_extras(
    request: pytest.FixtureRequest, place: Path, run: Run, clone: Path, tool: str, source: str
) -> None:
    if source == "clone":
        spec = f".[{EXTRAS}]"
    elif source == "git":
        spec = f"megalfs[{EXTRAS}] @ git+file://localhost{clone}"  # pip 23 refuses a URL without a host
    else:
        spec = f"{request.getfixturevalue(source)}[{EXTRAS}]"
    programs, commands = install(run, place, tool, spec, clone if source == "clone" else place)
    assert run(commands / "megalfs", "--version") == f"megalfs {__version__}\n"
    use(run, place, programs)
    type_the_readme(request.getfixturevalue("lan"), commands)


def test_the_newest_python(place: Path, run: Run, clone: Path) -> None:
    venv = place / "newest"
    run(need(NEWEST_PYTHON) / "python", "-m", "venv", venv)
    run(venv / "bin" / "pip", "install", f"{clone}[s3]")
    use(run, place, venv / "bin")
    megalfs = venv / "bin" / "megalfs"
    assert "too long" in run(megalfs, "publish", "n" * 300, code=2)
    run(venv / "bin" / "python", clone / "scripts" / "reference.py")
    run("git", "diff", "--exit-code", "docs", cwd=clone)  # the reference is the same with every Python
    agent = "from megalfs.git.agent.wire import dumps, loads; import sys; assert 'json' not in sys.modules"
    assert run(venv / "bin" / "python", "-c", f"{agent}; print(loads(dumps({{'a': [1]}})))") == "{'a': [1]}\n"


def test_the_hint_for_a_missing_extra_works_with_pipx(place: Path, run: Run, wheel: Path) -> None:
    venv = place / "pipx/venvs/megalfs"
    shutil.rmtree(venv, ignore_errors=True)
    run(need(PIPX) / "pipx", "install", f"megalfs @ {wheel.as_uri()}")
    said = run(place / "bin" / "megalfs", "publish", wheel, "--to", "s3://bucket/prefix", code=2)
    run(need(PIPX) / "pipx", *said.partition("hint: pipx ")[2].split())
    use(run, place, venv / "bin")
