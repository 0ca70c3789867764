"""A real forge for tests: Gitea on loopback, with its own database and an administrator."""

import base64
import json
import os
import secrets
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from processes import ask, free_port, wait_until
from real.parts import GITEA, need

OWNER = "owner"
PASSWORD = "a-long-word"
SETTINGS = """
RUN_USER = {user}
RUN_MODE = prod
WORK_PATH = {home}
[server]
HTTP_ADDR = 127.0.0.1
HTTP_PORT = {port}
ROOT_URL = http://127.0.0.1:{port}/
DOMAIN = 127.0.0.1
OFFLINE_MODE = true
LFS_START_SERVER = true
LFS_JWT_SECRET = {secret}
START_SSH_SERVER = true
BUILTIN_SSH_SERVER_USER = git
SSH_DOMAIN = 127.0.0.1
SSH_LISTEN_HOST = 127.0.0.1
SSH_LISTEN_PORT = {ssh_port}
SSH_PORT = {ssh_port}
[database]
DB_TYPE = sqlite3
SQLITE_JOURNAL_MODE = WAL
SQLITE_TIMEOUT = 20000
[repository]
DEFAULT_BRANCH = main
[security]
INSTALL_LOCK = true
SECRET_KEY = {secret}
PASSWORD_COMPLEXITY = off
PASSWORD_HASH_ALGO = pbkdf2_v1
[oauth2]
JWT_SECRET = {secret}
[service]
DISABLE_REGISTRATION = true
[picture]
DISABLE_GRAVATAR = true
[cron]
ENABLED = false
[cron.update_checker]
ENABLED = false
[mirror]
ENABLED = false
[actions]
ENABLED = false
[migrations]
ALLOW_LOCALNETWORKS = true
[log]
ROOT_PATH = {home}/log
"""


@dataclass(frozen=True)
class Gitea:
    """Gitea's address, and its owner's login."""

    address: str
    ssh_port: int
    token: str
    user: str = OWNER
    password: str = PASSWORD

    @property
    def url(self) -> str:
        """The URL of the front page, without a trailing slash."""
        return f"http://{self.address}"

    def api(self, method: str, path: str, **body: object) -> Any:
        """One request to `/api/v1`, which must succeed."""
        headers = {"Authorization": f"token {self.token}", "Content-Type": "application/json"}
        replies = []

        def is_answered() -> bool:
            replies.append(
                ask(self.address, f"/api/v1{path}", headers, method=method, body=json.dumps(body).encode())
            )
            return replies[-1].status != 405 or b"try again later" not in replies[-1].body

        wait_until(is_answered, "the end of Gitea's check of a pull request")
        reply = replies[-1]
        assert reply.status < 300, f"{method} {path}: {reply.status} {reply.body!r}"
        return reply.json() if reply.body else None

    def new_repository(self, name: str, *, is_private: bool = False) -> str:
        """Creates an empty repository of the owner. Its URL includes the login."""
        self.api("POST", "/user/repos", name=name, private=is_private)
        return f"http://{self.user}:{self.password}@{self.address}/{self.user}/{name}.git"


@contextmanager
def running_gitea() -> Iterator[Gitea]:
    """Starts a fresh Gitea, and removes its files afterwards."""
    program = need(GITEA) / "gitea"
    # Gitea refuses to run as root, so it then runs as `nobody`. That user must be able to reach its files.
    home = Path(tempfile.mkdtemp(prefix="megalfs-gitea-"))
    user = "nobody" if os.geteuid() == 0 else None
    try:
        with _started(Path(shutil.copy(program, home)), home, user) as gitea:
            yield gitea
    finally:
        shutil.rmtree(home)


@contextmanager
def _started(program: Path, home: Path, user: str | None) -> Iterator[Gitea]:
    port, ssh_port = free_port(), free_port()
    secret = base64.urlsafe_b64encode(secrets.token_bytes(32)).decode().rstrip("=")
    name = user or _own_name()
    (home / "app.ini").write_text(
        SETTINGS.format(user=name, home=home, port=port, ssh_port=ssh_port, secret=secret)
    )
    if user:
        for path in (home, home / "app.ini"):
            shutil.chown(path, user)
    environ = {"HOME": str(home), "USER": name, "PATH": os.environ["PATH"], "GITEA_WORK_DIR": str(home)}

    def run(*argv: str) -> str:
        done = subprocess.run(
            [program, *argv, "--config", home / "app.ini"],
            env=environ, cwd=home, user=user, capture_output=True, text=True, check=False,
        )  # fmt: skip
        assert done.returncode == 0, f"gitea {argv}: {done.stdout}{done.stderr}"
        return done.stdout.strip()

    with (home / "output").open("wb") as out:
        process = subprocess.Popen(
            [program, "web", "--config", home / "app.ini"],
            env=environ, cwd=home, user=user, stdin=subprocess.DEVNULL, stdout=out, stderr=out,
        )  # fmt: skip
    try:
        wait_until(lambda: _is_up(process, port, home), "gitea is up")
        login = ["--username", OWNER, "--password", PASSWORD, "--email", "owner@example.invalid"]
        run("admin", "user", "create", "--admin", "--must-change-password=false", *login)
        token = run("admin", "user", "generate-access-token", "--username", OWNER, "--scopes", "all", "--raw")
        yield Gitea(f"127.0.0.1:{port}", ssh_port, token)
    finally:
        process.kill()  # after SIGTERM it may wait for its queues for ever
        process.wait()


def _own_name() -> str:
    return subprocess.run(["id", "-un"], capture_output=True, text=True, check=True).stdout.strip()


def _is_up(process: subprocess.Popen[bytes], port: int, home: Path) -> bool:
    assert process.poll() is None, (home / "output").read_text()
    try:
        return ask(f"127.0.0.1:{port}", "/api/healthz").status == 200
    except OSError:
        return False
