"""Prints log records as the messages of a command."""

import logging
from typing import TYPE_CHECKING

from megalfs.cli.log import SentSummary
from megalfs.engine.swarm.events import EVENTS

if TYPE_CHECKING:
    from megalfs.cli.ui import Ui


class _Messages(logging.Handler):
    """Prints log records: warnings always, a server's events for its operator, the rest with `--verbose`."""

    def __init__(self, ui: Ui) -> None:
        super().__init__()
        self.ui = ui
        self._sent = SentSummary(lambda facts: ui.event("sent", "", facts))

    def flush(self) -> None:
        self._sent.flush()

    def emit(self, record: logging.LogRecord) -> None:
        if record.name == EVENTS:
            fields, lines = vars(record), self.ui.lines
            if fields["event"] == "sent" and lines is not None and not (lines.as_json or self.ui.is_verbose):
                self._sent.add(fields["facts"])
            else:
                is_warning = record.levelno >= logging.WARNING
                self.ui.event(fields["event"], record.getMessage(), fields["facts"], is_warning=is_warning)
        else:
            show = self.ui.warn if record.levelno >= logging.WARNING else self.ui.detail
            show(record.getMessage())


def send_logs_to(ui: Ui) -> None:
    """Prints log records from now on. A second call changes nothing."""
    root = logging.getLogger()
    if any(isinstance(each, _Messages) and each.ui is ui for each in root.handlers):
        return
    root.addHandler(_Messages(ui))
    logging.getLogger("megalfs").setLevel(logging.DEBUG if ui.is_verbose else logging.WARNING)
    # Networks that disappear, and malformed requests from unknown clients, are not worth logging.
    for library in ("aiohttp", "zeroconf"):
        logging.getLogger(library).setLevel(logging.CRITICAL)
