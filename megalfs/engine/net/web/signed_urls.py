"""URLs that need a signature, which expires.

A pull holds such a URL without its signature, since the signature is a credential. `engine/net/web/webseed.py` requests
a signature before its first read, and again when the server refuses the old one. A role's keys expire after an hour,
and a pull may take longer.
"""

import threading
from collections import OrderedDict
from collections.abc import Callable

URLS_MAX = 10_000  # a command pulls a few files at a time, so older entries are no longer in use

_signers: OrderedDict[str, Callable[[], str]] = OrderedDict()
_lock = threading.Lock()


def sign_with(url: str, signer: Callable[[], str]) -> None:
    """From now on `signer` makes the signed form of this URL."""
    with _lock:
        _signers[url] = signer
        _signers.move_to_end(url)
        if len(_signers) > URLS_MAX:
            _signers.popitem(last=False)


def signed(url: str) -> str:
    """The URL with a new signature, or unchanged if it needs none."""
    with _lock:
        signer = _signers.get(url)
        if signer is not None:
            _signers.move_to_end(url)
    return url if signer is None else signer()
