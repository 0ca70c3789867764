"""Finds a source's own reason in a refusal. Buckets give it in XML, and registries and most other servers in JSON."""

import json
import re
from contextlib import suppress

from megalfs.engine.net.web.http import Reply, check_status, retry_after_s
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.errors import MegalfsError

BODY_BYTES_MAX = 4 << 10
REASON_CHARACTERS_MAX = 400
_XML = re.compile(r"<(?:Code|Message|Details)>([^<\n]+)")  # Azure adds lines with the request's id
_FIELDS = ("code", "message", "detail", "details", "error_description")
_NESTED = ("errors", "error")


def check_reply(reply: Reply, shown: str) -> None:
    """As `check_status`, with the source's reason. A rate limit counts as passing."""
    try:
        check_status(reply.status, shown)
    except MegalfsError as plain:
        error = type(plain)(with_reason(str(plain), reply))
        error.is_retryable = plain.is_retryable or reply.status == 429
        error.retry_after_s = retry_after_s(reply.header("Retry-After"), reply.header("Date"))
        raise error from None


def with_reason(message: str, reply: Reply) -> str:
    """Adds the reason of a refusal to a message, if it has one."""
    import html

    text = reply.body[:BODY_BYTES_MAX].decode("utf-8-sig", "replace").strip()
    parts = [html.unescape(each) for each in _XML.findall(text)]
    if text.startswith("{"):
        with suppress(ValueError, RecursionError):
            parts = _texts_in(json.loads(text))
    elif not text.startswith("<") and reply.header("Content-Type").startswith("text/plain"):
        parts = text.splitlines()[:1]
    reason = ": ".join(dict.fromkeys(parts))[:REASON_CHARACTERS_MAX]
    return f"{message}: {escape_for_terminal(reason)}" if reason else message


def _texts_in(value: object) -> list[str]:
    if isinstance(value, list):
        return _texts_in(value[0]) if value else []
    if isinstance(value, dict):
        nested = [text for key in _NESTED for text in _texts_in(value.get(key))]
        return nested + [text for key in _FIELDS if isinstance(text := value.get(key), str) and text]
    return [value] if isinstance(value, str) and value else []
