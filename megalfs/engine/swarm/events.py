"""A server's event log for its operator: one line per finished action, none per piece.

A terminal shows a sentence. A log gets the event's name and its fields in machine-readable form.
"""

import logging

EVENTS = "megalfs.events"  # enabled only in servers; a pull shows progress instead
log = logging.getLogger(EVENTS)


def tell(event: str, text: str = "", /, **facts: str | float) -> None:
    """Logs an event.

    Args:
        text: the sentence for a terminal; "" if the event belongs only in a log.
        facts: sizes in bytes, durations in seconds.
    """
    if log.isEnabledFor(logging.INFO):
        log.info("%s", text, extra={"event": event, "facts": facts})


def warn(event: str, text: str, /, **facts: str | float) -> None:
    """As `tell`, for an event that needs the operator's attention."""
    log.warning("%s", text, extra={"event": event, "facts": facts})
