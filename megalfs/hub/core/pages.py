"""Turns the browser's URL of a model, a folder or a file on the Hub into its `hf://` target."""

import re
from urllib.parse import quote, unquote

from megalfs.engine.protocol.link import HF_SCHEME

_HOST = re.compile(r"(?:https?://)?(?:www\.)?(?:huggingface\.co|hf\.co)(?::443)?/+", re.IGNORECASE)
_PAGE = re.compile(
    r"(?P<repo>(?:(?:datasets|spaces|kernels)/)?[\w.-]+(?:/[\w.-]+)??)"
    r"(?:/(?:tree|blob|resolve|raw|blame|commit)/(?P<revision>refs/(?:pr|convert)/[^/]+|[^/]+)(?:/(?P<path>.+))?)?"
)
_OID = re.compile(r"/[0-9a-f]{64}\Z")  # such a URL is the origin of that blob


def target_of_page(text: str, endpoint: str = "") -> str:
    """The target that a URL means, or the text itself. `endpoint` is the URL of a mirror, whose pages count too."""
    url = re.split(r"[?#]", text.strip().strip("<>"))[0].rstrip("/")
    if found := _HOST.match(url):
        rest = url[found.end() :]
    elif endpoint and url.startswith(f"{endpoint}/"):
        rest = url[len(endpoint) :].lstrip("/")
    else:
        return text
    if _OID.search(url) or (page := _PAGE.fullmatch(rest)) is None:
        return text
    target = HF_SCHEME + page["repo"].removesuffix(".git")
    if page["revision"]:
        target += f"@{quote(unquote(page['revision']), safe='')}"
    path = re.sub(r"[*?\[]", r"[\g<0>]", unquote(page["path"] or ""))  # a URL has no wildcards
    return f"{target}/{path}" if path else target
