"""Makes docs/fleet.png: the fleet's page in a real browser, for eight invented machines during a roll-out.

.venv/bin/python scripts/fleet_picture.py [FILE]
"""

import hashlib
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import msgspec

from megalfs.engine.protocol.health import Disk, Kept
from megalfs.engine.store.root import Root
from megalfs.fleet.core.machines import MachineState, SavedReport
from megalfs.version import __version__

REPOSITORY = Path(__file__).resolve().parent.parent
GIB = 1 << 30
SHARES = (1, 1, 1, 0.86, 1, 0.71, 0.58, 0.43)  # of the new version, on each machine
# The page shows the name of the tracker's machine.
TRACKER = "import socket; socket.gethostname = lambda: 'head'; import megalfs.__main__"


def id_of(seq: int) -> str:
    """An invented id of a version."""
    return hashlib.sha256(str(seq).encode()).hexdigest()[:12]


def machine(number: int, share: float, now: int) -> MachineState:
    """One machine's report."""

    def whole(name: str, size: int, age_s: int) -> Kept:
        seq = now - age_s
        kept = Kept(name=name, path=name, seq=seq, have=seq, state="ready", bytes=size, done=size)
        return msgspec.structs.replace(kept, version=id_of(seq), have_version=id_of(seq))

    llama = whole("llama-4-scout", 202 * GIB, 420)
    rate = 0 if share == 1 else (380 + 9 * number) << 20
    if rate:
        done = int(share * llama.bytes)
        llama = msgspec.structs.replace(llama, state="fetching", done=done, rate=rate)
        llama = msgspec.structs.replace(llama, have=now - 86400, have_version=id_of(now - 86400))
    return MachineState(
        name=f"gpu{number}",
        at=f"10.0.0.{number}:7427",
        rate_in=rate,
        kept=(llama, whole("qwen3-32b", 61 * GIB, 200_000), whole("minilm", 91_000_000, 900_000)),
        disk=Disk(
            path="/srv/models", total=3576 * GIB, free=(2600 - number * 370 % 1500) * GIB, ours=465 * GIB
        ),
        version=__version__,
    )


def main(picture: Path) -> None:
    """Starts a tracker that remembers the machines, and photographs its page."""
    sys.path.insert(0, str(REPOSITORY / "tests"))
    from browser import look

    now = int(time.time())
    reports = [SavedReport(bytes([n] * 32), machine(n, share, now), now) for n, share in enumerate(SHARES, 1)]
    with tempfile.TemporaryDirectory() as name:
        home = Path(name)
        root = Root.open(home / ".megalfs", create=True)
        (root.host / "fleet.json").write_bytes(msgspec.json.encode(reports))
        command = [sys.executable, "-c", TRACKER, "tracker", "--listen", "127.0.0.1:0", "--json"]
        with subprocess.Popen(
            command, env={"HOME": name, "PATH": os.defpath}, stdout=subprocess.PIPE
        ) as tracker:
            try:
                assert tracker.stdout is not None
                url = f"http://127.0.0.1:{json.loads(tracker.stdout.readline())['port']}/"
                look(url, home, until="live, ", width=1200, height=600, picture=str(picture.absolute()))
            finally:
                tracker.terminate()


if __name__ == "__main__":
    main(Path(sys.argv[1]) if sys.argv[1:] else REPOSITORY / "docs" / "fleet.png")
