"""The Hub's own clients, unmodified: each version in an environment of its own."""

import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from processes import Done, environment
from real import parts

VERSIONS = list(parts.HUB_CLIENTS)
TRANSFORMERS = "transformers"
_PARTS = parts.HUB_CLIENTS | {
    TRANSFORMERS: parts.TRANSFORMERS,
    "trainers": parts.TRAINERS,
    "transformers 4": parts.OLD_TRANSFORMERS,
    "0.20": parts.OLDEST_HUB_CLIENT,
    "0.23": parts.FIRST_NOTES_CLIENT,
    "old xet": parts.OLD_XET_CLIENT,
    "hf_transfer": parts.HF_TRANSFER,
    "datasets": parts.DATASETS,
}
RUN_S_MAX = 120.0


@dataclass(frozen=True)
class HfClient:
    """The clients of one user, who has a home."""

    bin: Path
    home: Path
    environ: Mapping[str, str]

    @property
    def cache(self) -> Path:
        """The clients' cache directory."""
        return self.home / ".cache" / "huggingface" / "hub"

    def start(self, *argv: object, **environ: str) -> subprocess.Popen[bytes]:
        """`hf download ...`, or `python -c ...`; output goes to files in the home."""
        name, *rest = map(str, argv)
        if name == "hf" and not (self.bin / "hf").exists():
            name = "huggingface-cli"
        log = self.home / f"client-{len(list(self.home.glob('client-*')))}"
        with log.open("wb") as out:
            return subprocess.Popen(
                [str(self.bin / name), *rest],
                env={**self.environ, **environ},
                cwd=self.home,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=subprocess.STDOUT,
            )

    def run(self, *argv: object, **environ: str) -> Done:
        """Like `start`, but waits for the exit. stdout and stderr are merged."""
        logs = len(list(self.home.glob("client-*")))
        code = self.start(*argv, **environ).wait(RUN_S_MAX)
        text = (self.home / f"client-{logs}").read_text()
        return Done(code, text, text)

    def ok(self, *argv: object, **environ: str) -> str:
        """Like `run`, but requires success."""
        done = self.run(*argv, **environ)
        assert done.code == 0, done.out
        return done.out


def hf_client(
    home: Path, endpoint: str, version: str = "2.x", *, environ: Mapping[str, str] | None = None
) -> HfClient:
    """The clients of one version, set up for `home` and an endpoint. Skips the test if they are unavailable."""
    home.mkdir(parents=True, exist_ok=True)
    settings = {
        "HF_ENDPOINT": endpoint,
        "HF_HUB_DISABLE_TELEMETRY": "1",
        "HF_HUB_DISABLE_UPDATE_CHECK": "1",
        "HF_HUB_DISABLE_PROGRESS_BARS": "1",
    }
    own = {name: value for name, value in environment(home).items() if not name.startswith(("HF_", "XDG_"))}
    return HfClient(parts.need(_PARTS[version]), home, {**own, **settings, **(environ or {})})
