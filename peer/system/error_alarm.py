"""Reports an unexpected exception that has ended one exchange or request, but not the peer.

Such an exception must not fail the peer, because another peer may be able to provoke it.
"""

import logging

from peer.events import Alarm
from peer.system.event_log import EventLog

logger = logging.getLogger(__name__)


class ErrorAlarm:
    """Logs a traceback and an alarm for the first exception of each type."""

    def __init__(self, events: EventLog) -> None:
        self._events = events
        self._reported: set[type[Exception]] = set()

    def report(self, what: str, error: Exception) -> None:
        """Report that `what`, such as "an exchange", has failed."""
        if type(error) not in self._reported:
            self._reported.add(type(error))
            logger.error("%s has failed unexpectedly", what, exc_info=error)
            detail = f"{what} has failed with {error!r:.300}. Training continues; please report this error"
            self._events.write(Alarm("error", True, detail))
