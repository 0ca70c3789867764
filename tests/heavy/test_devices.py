"""`load`, `push` and `async_save` on real tensors, and the plugin in the official vLLM, on the CPU."""

import os
import subprocess
import sys
import tomllib
from pathlib import Path

from processes import REPOSITORY
from real.parts import TRAINERS, VLLM, fetch

HERE = Path(__file__).parent


def run(environment, *argv, cwd=REPOSITORY, path=(), **more):
    (libraries,) = environment.glob("lib/python*/site-packages")
    environ = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, [*path, REPOSITORY, libraries]))} | more
    done = subprocess.run([sys.executable, *argv], cwd=cwd, env=environ, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-9000:] + done.stderr[-9000:]


def test_each_device():
    environment = Path(os.environ.get("TORCH_ENV") or fetch(TRAINERS).parent)
    run(environment, "-m", "pytest", "-q", "--noconftest", "-Wdefault", HERE / "devices.py")


def test_vllm_loads_and_reloads_verified_weights(tmp_path):
    """The plugin is found by the entry point that pyproject.toml declares."""
    declared = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]["entry-points"]
    plugins = declared["vllm.general_plugins"] | {"on_cpu": "vllm_on_cpu:register"}
    (package := tmp_path / "plugins-1.dist-info").mkdir()
    (package / "METADATA").write_text("Name: plugins\nVersion: 1\n")
    lines = (f"{name} = {target}\n" for name, target in plugins.items())
    (package / "entry_points.txt").write_text(f"[vllm.general_plugins]\n{''.join(lines)}")
    run(
        fetch(VLLM).parent, HERE / "vllm_on_cpu.py", cwd=tmp_path, path=[tmp_path], HOME=str(tmp_path),
        MEGALFS_ROOT=str(tmp_path / "root"), MEGALFS_LISTEN="127.0.0.1:0", MEGALFS_DISCOVER="false",
        HF_HUB_OFFLINE="1", VLLM_NO_USAGE_STATS="1", VLLM_TARGET_DEVICE="cpu", VLLM_ENABLE_V1_MULTIPROCESSING="0",
        VLLM_CPU_OMP_THREADS_BIND="nobind", TORCHDYNAMO_DISABLE="1", VLLM_HOST_IP="127.0.0.1", GLOO_SOCKET_IFNAME="lo",
    )  # fmt: skip
