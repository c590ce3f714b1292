"""Makes a peer visible to `peer status` while it downloads what it needs to join."""

import logging
from collections.abc import Iterator
from contextlib import closing, contextmanager

from peer.events import Preparation
from peer.monitoring.status import open_log
from peer.system.event_log import EventLog
from peer.system.home import Home
from peer.system.progress import topic_of


class _ProgressHandler(logging.Handler):
    """Writes progress lines to the event log."""

    def __init__(self, events: EventLog) -> None:
        super().__init__()
        self._events = events

    def emit(self, record: logging.LogRecord) -> None:
        if topic_of(record):
            self._events.write(Preparation(record.getMessage()))


@contextmanager
def preparing(home: Home) -> Iterator[None]:
    """Hold and renew the lock of a home, and log the progress of the block as events. The run may still be unknown.

    Raises:
        ConfigError: If another daemon holds the lock.
    """
    with home.lock(), home.lease.renewing(), closing(open_log(home)) as events:
        handler = _ProgressHandler(events)
        logging.getLogger("peer").addHandler(handler)
        try:
            yield
        finally:
            logging.getLogger("peer").removeHandler(handler)
