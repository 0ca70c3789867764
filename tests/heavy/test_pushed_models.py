"""What `push` makes of models of transformers and peft is what their `save_pretrained` writes."""

import subprocess
import sys
from pathlib import Path

from processes import REPOSITORY, environment
from real.parts import TRAINERS, fetch


def test_pushed_models_load(tmp_path):
    (libraries,) = fetch(TRAINERS).parent.glob("lib/python*/site-packages")
    environ = environment(
        tmp_path, {"MEGALFS_LISTEN": "127.0.0.1:0", "HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"}
    )
    environ |= {"PYTHONPATH": f"{REPOSITORY}:{libraries}", "GLOO_SOCKET_IFNAME": "lo"}
    argv = [sys.executable, Path(__file__).with_name("pushed_models.py")]
    done = subprocess.run(argv, env=environ, cwd=tmp_path, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr[-5000:]
