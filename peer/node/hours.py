"""The hours of the day during which a peer may train, as given by --hours."""

import re
from dataclasses import dataclass

from peer.errors import ConfigError

DAY_MINUTES = 24 * 60

_WINDOW = re.compile(r"([01]?\d|2[0-4]):([0-5]\d)\s*-\s*([01]?\d|2[0-4]):([0-5]\d)", re.ASCII)


@dataclass(frozen=True)
class DailyHours:
    """Daily time windows, each given by its start (inclusive) and end (exclusive) in minutes after midnight.

    If the end time is earlier than the start time, the window extends past midnight.
    """

    windows: tuple[tuple[int, int], ...]

    @classmethod
    def parse(cls, text: str) -> DailyHours:
        """Parse comma-separated time ranges, such as "22:00-07:00" or "22:00-07:00,12:00-13:00".

        Raises:
            ConfigError: If a range is malformed or empty.
        """
        return cls(tuple(_window(part.strip(), text) for part in text.split(",")))

    def __str__(self) -> str:
        return ",".join(f"{clock(start)}-{clock(end)}" for start, end in self.windows)

    def open_at(self, minute: int) -> bool:
        """Return whether the given minute of the day falls within one of the time windows."""
        return any((minute - start) % DAY_MINUTES < (end - start) % DAY_MINUTES for start, end in self.windows)


def clock(minute: int) -> str:
    """Format a number of minutes after midnight as a time, such as "07:00"."""
    return f"{minute // 60:02}:{minute % 60:02}"


def _window(part: str, text: str) -> tuple[int, int]:
    match = _WINDOW.fullmatch(part)
    minutes = [60 * int(match[at]) + int(match[at + 1]) for at in (1, 3)] if match else [DAY_MINUTES + 1]
    if max(minutes) > DAY_MINUTES:
        raise ConfigError(f"'{text}' is not a time range; use 22:00-07:00, or several separated by commas")
    start, end = (minute % DAY_MINUTES for minute in minutes)
    if start == end:
        raise ConfigError(f"'{part}' is an empty range; change the end time, or omit hours to train all day")
    return start, end
