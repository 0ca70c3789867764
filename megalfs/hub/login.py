"""Finds the token that the Hub's clients of this user would send.

A login through the browser expires. `hf` renews it: the refresh token was issued to that program, and megalfs never
writes its files.

A pull waits up to 20 s for that renewal.

A login is renewed with `hf auth token` when it expires within an hour. That needs `hf` on the `PATH` or beside this
Python, and no `socks`; otherwise only public models load after the expiry. `HF_PROFILE` selects a login, and
`HF_TOKEN` is then ignored. `keep` uses a new login within seconds.
"""

import logging
import math
import os
import shutil
import sys
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path

from megalfs.engine.net import socks
from megalfs.hub.cache.cache import is_offline, is_set, token_path
from megalfs.syntax.text import decode_text

log = logging.getLogger(__name__)

FILE_BYTES_MAX = 1 << 20
RENEW_BEFORE_S = 3600.0
RENEW_S_MAX = 20.0
RETRY_S = 300.0
_renewing = threading.Lock()
_tried_at: dict[str, float] = {}  # by token


def hf_token(environ: Mapping[str, str], *, is_asked: bool = False) -> str:
    """The user's token; "" if there is none, or it has expired. Blocks.

    Args:
        is_asked: the caller asked for the token, so `HF_HUB_DISABLE_IMPLICIT_TOKEN` does not apply.
    """
    if is_set(environ, "HF_HUB_DISABLE_IMPLICIT_TOKEN") and not is_asked:
        return ""
    token, left_s = _current(environ)
    if left_s > RENEW_BEFORE_S or is_offline(environ):
        return token
    with _renewing:
        if is_due := time.monotonic() > _tried_at.get(token, -math.inf) + RETRY_S:
            _renew(environ)
            _tried_at[token] = time.monotonic()
        token, left_s = _current(environ)
    if left_s <= 0 and is_due:
        log.warning("your login to the Hub has expired, so only public models load; run hf auth login")
    return token if left_s > 0 else ""


def _current(environ: Mapping[str, str]) -> tuple[str, float]:
    """The token, and the seconds until it expires."""
    path = token_path(environ)
    if profile := environ.get("HF_PROFILE"):
        login = _stored_logins(path).get(f"oauth-{profile}", {})
        if not (token := login.get("hf_token", "")):
            _warn_once_of(profile)
    elif named := (environ.get("HF_TOKEN") or environ.get("HUGGING_FACE_HUB_TOKEN") or "").strip():
        return named, math.inf
    else:
        token = _read(path)
        login = next((each for each in _stored_logins(path).values() if each.get("hf_token") == token), {})
    if not (token and token.isascii() and token.isprintable()):
        return "", math.inf
    try:
        return token, float(login["expires_at"]) - time.time()  # noqa: TID251 - another program's date
    except KeyError, ValueError:
        return token, math.inf


@cache
def _warn_once_of(profile: str) -> None:
    log.warning("HF_PROFILE names no login, so only public models load: %r; see hf auth list", profile)


def _stored_logins(token_file: Path) -> dict[str, Mapping[str, str]]:
    """The logins of `hf auth list`, by name."""
    import configparser

    stored = configparser.ConfigParser(interpolation=None)
    with suppress(configparser.Error):
        stored.read_string(_read(token_file.parent / "stored_tokens"))
        return {name: stored[name] for name in stored.sections()}
    return {}


def _read(path: Path) -> str:
    with suppress(OSError), path.open("rb") as file:
        return decode_text(file.read(FILE_BYTES_MAX), name=repr(str(path))).strip()
    return ""


def _renew(environ: Mapping[str, str]) -> None:
    """Runs `hf`, which renews a login whenever it reads one. It would bypass the setting `socks`."""
    import subprocess

    places = (*environ.get("PATH", "").split(os.pathsep), str(Path(sys.executable).parent))
    program = shutil.which("hf", path=os.pathsep.join(each for each in places if each.startswith("/")))
    if program is not None and socks.server() is None:
        with suppress(OSError, subprocess.TimeoutExpired):
            subprocess.run(
                [program, "auth", "token"],
                env={**environ, "HF_HUB_DISABLE_UPDATE_CHECK": "1"},
                input=b"",
                capture_output=True,
                timeout=RENEW_S_MAX,
                check=False,
            )
