"""Utilities for parsing and formatting rates, sizes, durations and counts, and for aligning them in tables.

Rates such as "20Mbit" are in bits per second, and sizes such as "200GB" are in bytes.
"""

import re
from collections.abc import Sequence

from peer.errors import ConfigError

LOWEST_RATE = 32e3
"""Lowest accepted rate in bits per second. At lower rates, every transfer would time out."""

_NUMBER = r"(?P<number>\d{1,9}(?:\.\d{1,9})?)"
_RATE = re.compile(rf"{_NUMBER}\s*(?P<prefix>[kmg]?)bit(?:/s)?", re.IGNORECASE | re.ASCII)
_SIZE = re.compile(rf"{_NUMBER}\s*(?P<prefix>[kKMGT]?)B", re.ASCII)
_COUNTS = {"T": 10**12, "B": 10**9, "M": 10**6, "K": 10**3, "": 1}
_SECONDS = {"s": 1, "min": 60, "m": 60, "h": 3600, "d": 86_400}
_POWERS = {"": 1, "k": 10**3, "m": 10**6, "g": 10**9, "t": 10**12}


def parse_rate(text: str) -> float:
    """Parse a rate such as "20Mbit", "800 kbit/s" or "1.5 Gbit" into bits per second.

    Values such as "20", "20M" and "20 MB/s" are rejected to avoid confusion between bits and bytes.

    Raises:
        ConfigError: If `text` is not a valid rate, or the rate is below `LOWEST_RATE`.
    """
    match = _RATE.fullmatch(text.strip())
    if match is None:
        raise ConfigError(f"'{text}' is not a rate; specify bit/s with a unit, such as 20Mbit or 800kbit")
    rate = float(match["number"]) * _POWERS[match["prefix"].lower()]
    if rate < LOWEST_RATE:
        raise ConfigError(f"'{text}' is too low; use 32kbit or more")
    return rate


def parse_size(text: str) -> int:
    """Parse a size such as "200GB" or "1.5 TB" into bytes.

    Unit prefixes are powers of ten. Values such as "200" and "200Gb" are rejected because they are ambiguous.

    Raises:
        ConfigError: If `text` is not a valid, positive size.
    """
    match = _SIZE.fullmatch(text.strip())
    if match is None:
        raise ConfigError(f"'{text}' is not a size; specify bytes with a unit, such as 200GB, 500MB or 1.5TB")
    size_bytes = round(float(match["number"]) * _POWERS[match["prefix"].lower()])
    if size_bytes < 1:
        raise ConfigError(f"'{text}' is zero; use a size above 0, or omit it for no limit")
    return size_bytes


def parse_count(text: str) -> int:
    """Parse a count such as "2.5B", "300M" or "1e9".

    Raises:
        ConfigError: If `text` is not a valid count.
    """
    match = re.fullmatch(r"(\d{1,19}(?:\.\d{1,9})?(?:E\+?\d{1,2})?) ?([KMBT]?)", text.strip().upper(), re.ASCII)
    if match is None:
        raise ConfigError(f"'{text}' is not a count; specify a number such as 500K, 300M or 2.5B")
    return round(float(match[1]) * _COUNTS[match[2]])


def parse_duration(text: str) -> float:
    """Parse a duration such as "90min", "1h30m" or "2d" into seconds.

    Raises:
        ConfigError: If `text` is not a valid duration, or the duration is shorter than 10 seconds.
    """
    part = rf"{_NUMBER} ?({'|'.join(_SECONDS)}) ?"
    parts = re.findall(part, text) if re.fullmatch(f"(?:{part}){{1,4}}", text) else []
    seconds = sum(float(number) * _SECONDS[unit] for number, unit in parts)
    if seconds < 10:
        raise ConfigError(f"'{text}' is not a duration of 10s or more; specify it with a unit, such as 30min, 8h or 2d")
    return seconds


def quantity(count: float) -> str:
    """Format a count with up to three significant digits ("2.5B"). The result can be parsed with `parse_count`."""
    count = float(f"{count:.3g}")
    return next((f"{count / power:g}{suffix}" for suffix, power in _COUNTS.items() if count >= power), "0")


def describe_epoch(epoch: float | None) -> str:
    """Return a message suffix such as ", epoch 0.25", or an empty string if the epoch is unknown."""
    return "" if epoch is None else f", epoch {epoch:g}"


def exact_size(size_bytes: int) -> str:
    """Format a size with up to six significant digits, such as "200 GB" or "1.5 MB"."""
    prefix, power = next(
        ((prefix, power) for prefix, power in reversed(_POWERS.items()) if size_bytes >= power), ("", 1)
    )
    return f"{size_bytes / power:g} {prefix if prefix in ('', 'k') else prefix.upper()}B"


def duration(seconds: float) -> str:
    """Format a duration with a suitable unit, such as "45 s", "12 min" or "3 h 5 min"."""
    minutes, hours = round(seconds / 60), round(seconds / 3600)
    if seconds < 90:
        return f"{seconds:.0f} s"
    if minutes < 90:
        return f"{minutes} min"
    return f"{minutes // 60} h {minutes % 60} min" if hours < 48 else f"{hours // 24} d {hours % 24} h"


def counted(number: int, noun: str) -> str:
    """Format a count with a singular or plural noun, such as "1 peer" or "2 peers"."""
    return f"{number:,} {noun}" + ("" if number == 1 else "s")


def size(count: float) -> str:
    """Format a byte count with a unit and one decimal place, such as "1.5 MB"."""
    if count < 1e3:
        return f"{count:.0f} B"
    factor, unit = next(each for each in ((1e12, "TB"), (1e9, "GB"), (1e6, "MB"), (1e3, "kB")) if not count < each[0])
    return f"{count / factor:.1f} {unit}"


def rate(bits_per_s: float) -> str:
    """Format a rate in bits per second with a unit, such as "20 Mbit/s"."""
    factor, unit = next(((f, u) for f, u in ((1e9, "Gbit"), (1e6, "Mbit")) if bits_per_s >= f), (1e3, "kbit"))
    return f"{bits_per_s / factor:.3g} {unit}/s"


def percent(share: float) -> str:
    """Format a ratio as a percentage with two significant digits, such as "0.79 %" or "12 %"."""
    digits = sum(share < limit for limit in (0.1, 0.01))
    return f"{100 * share:.{digits}f} %"


def throughput(per_s: float) -> str:
    """Format a throughput without its unit, such as "5,120" or "0.25"."""
    return f"{per_s:,.0f}" if per_s >= 10 else f"{per_s:.2g}"


def align(rows: Sequence[Sequence[str]]) -> list[str]:
    """Format the rows of a table as lines, with each column as wide as its longest cell."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(map(str.ljust, row, widths, strict=True)).rstrip() for row in rows]
