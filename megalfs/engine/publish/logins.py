"""Recognises the well-known files of logins and private keys. A directory is published without them."""

import re
from contextlib import suppress
from pathlib import Path

LOGIN = "a login or a private key"
KEY_BYTES_MAX = 16 << 10
SERVICE_ACCOUNT_SIZES = range(1500, 4000)  # a data set has too many JSON files to read them all
_PATHS = (
    r"\.env(\.(?!(example|sample|template|dist)\Z)[^/]+)?|\.envrc|(secrets?|prod|production|local)\.env",
    r"[._]netrc|\.git-credentials|\.pypirc|\.npmrc|\.pgpass|\.my\.cnf|\.htpasswd|\.vault-token",
    r"\.s3cfg|\.boto|\.passwd-s3fs|\.databrickscfg|\.dockercfg|\.modal\.toml|\.comet\.config|rclone\.conf|kaggle\.json",
    r"\.aws/(credentials|sso/cache/.+|cli/cache/.+)|\.azure/.+|\.config/gcloud/.+|application_default_credentials\.json",
    r"\.docker/config\.json|containers/auth\.json|\.kube/config|kubeconfig|\.config/gh/hosts\.yml|git/credentials",
    r"\.cargo/credentials(\.toml)?|\.terraform\.d/credentials\.tfrc\.json|\.streamlit/secrets\.toml",
    r"\.?huggingface/(token|stored_tokens)|stored_tokens|\.mlflow/credentials|\.mc/config\.json",
    r"id_(rsa|dsa|ecdsa|ed25519)(_sk)?|ssh_host_\w+_key|\.gnupg/.+|[^/]+\.(ppk|p12|pfx)",
)
_PATH = re.compile(rf"/(?:{'|'.join(_PATHS)})\Z")
_KEY_SUFFIXES = (".pem", ".key", ".p8", ".asc")
_PRIVATE_KEY = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY( BLOCK)?-----")


def is_login(path: str, size: int, mode: int) -> bool:
    """Whether a regular file at an absolute path holds a login, by its name, or a private key, by its content."""
    if _PATH.search(path):
        return True
    is_closed = not mode & 0o077 and "." not in path.rpartition("/")[2]  # as ssh wants its keys
    is_account = path.endswith(".json") and size in SERVICE_ACCOUNT_SIZES
    if size > KEY_BYTES_MAX or not (
        is_closed or is_account or path.endswith(_KEY_SUFFIXES) or "/.ssh/" in path
    ):
        return False
    with suppress(OSError):  # what cannot be read cannot be published
        content = Path(path).read_bytes()
        return bool(_PRIVATE_KEY.search(content)) and (not is_account or b'"private_key"' in content)
    return False
