"""Recognises the well-known files of logins and private keys. A directory is published without them."""

import re
from contextlib import suppress
from pathlib import Path

LOGIN = "a login or a private key"
KEY_BYTES_MAX = 16 << 10
SERVICE_ACCOUNT_SIZES = range(1500, 4000)  # a data set has too many JSON files to read them all
_PATHS = (
    r"\.env(\.(?!(example|sample|template|dist)\Z)[^/]+)?|\.envrc|(?!(example|sample|template)\.)[^/]+\.env",
    r"[._]netrc|\.git-credentials|\.pypirc|\.npmrc|\.pgpass|\.my\.cnf|\.htpasswd|\.vault-token|\.(hf|wandb)_(token|key)",
    r"\.s3cfg|\.boto|\.passwd-s3fs|\.databrickscfg|\.dockercfg|\.modal\.toml|\.comet\.config|rclone\.conf|kaggle\.json",
    r"\.aws/(credentials|sso/cache/.+|cli/cache/.+)|\.azure/.+|\.config/gcloud/.+|application_default_credentials\.json",
    r"\.docker/config\.json|containers/auth\.json|\.kube/config|kubeconfig|\.config/gh/hosts\.yml|git/credentials",
    r"\.cargo/credentials(\.toml)?|\.terraform\.d/credentials\.tfrc\.json|\.streamlit/secrets\.toml",
    r"\.?huggingface/(token|stored_tokens)|stored_tokens|\.mlflow/credentials|\.mc/config\.json",
    r"credentials\.json|client_secrets?(_[^/]+)?\.json|\.gsutil/credstore2?",
    r"id_(rsa|dsa|ecdsa|ed25519)(_sk)?|ssh_host_\w+_key|\.gnupg/.+|[^/]+\.(ppk|p12|pfx)",
)
_BACKUP = r"(~|\.(bak|backup|old|orig|save))?"
_PATH = re.compile(rf"/(?:{'|'.join(_PATHS)}){_BACKUP}\Z")
_MAY_BE_KEY = re.compile(
    rf"(key(\.txt)?|\.(pem|p8|asc)){_BACKUP}\Z|/\.ssh/|/id_(rsa|dsa|ecdsa|ed25519)[^/]*\Z"
)
_PRIVATE_KEY = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY( BLOCK)?-----")


def is_login(path: str, size: int, mode: int) -> bool:
    """Whether a regular file at an absolute path holds a login, by its name, or a private key, by its content."""
    if _PATH.search(path):
        return True
    is_closed = not mode & 0o077 and "." not in path.rpartition("/")[2]  # as ssh wants its keys
    is_account = path.endswith(".json") and size in SERVICE_ACCOUNT_SIZES
    if size > KEY_BYTES_MAX or not (is_closed or is_account or _MAY_BE_KEY.search(path)):
        return False
    with suppress(OSError):  # what cannot be read cannot be published
        content = Path(path).read_bytes()
        return bool(_PRIVATE_KEY.search(content)) and (not is_account or b'"private_key"' in content)
    return False
