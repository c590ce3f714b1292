"""Captures the messages of the `peer` logger."""

import logging


class _ListHandler(logging.Handler):
    def __init__(self) -> None:
        super().__init__(logging.INFO)
        self.messages: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.messages.append(record.getMessage())


def collect_messages() -> list[str]:
    """Return a list that collects every message logged for the rest of the test."""
    handler = _ListHandler()
    logging.getLogger("peer").addHandler(handler)
    return handler.messages
