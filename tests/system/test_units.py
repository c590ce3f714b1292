"""`peer.system.units` parses rates and sizes, and refuses ambiguous ones with the expected format."""

from collections.abc import Callable

import pytest

from peer.errors import ConfigError
from peer.system.units import exact_size, parse_rate, parse_size

NO_RATE = "is not a rate; specify bit/s with a unit, such as 20Mbit or 800kbit"
NO_SIZE = "is not a size; specify bytes with a unit, such as 200GB, 500MB or 1.5TB"


@pytest.mark.parametrize(
    ("text", "bits_per_s"),
    [(" 20 mbit/s ", 20e6), ("1.5 Gbit", 1.5e9), ("64000 bit/s", 64e3), ("32kbit", 32e3)],
)
def test_a_rate_is_in_bits_per_second(text: str, bits_per_s: float) -> None:
    assert parse_rate(text) == bits_per_s


@pytest.mark.parametrize(
    ("text", "size_bytes"),
    [("200GB", 200 * 10**9), (" 1.5 TB ", 1_500 * 10**9), ("3kB", 3000), ("3KB", 3000), ("1B", 1)],
)
def test_a_size_is_in_bytes_and_powers_of_ten(text: str, size_bytes: int) -> None:
    assert parse_size(text) == size_bytes


@pytest.mark.parametrize("number", ["", "-1", "+1", "1e3", "1,5", ".5", "inf", "２０", "9999999999"])
def test_a_malformed_number_is_refused(number: str) -> None:
    with pytest.raises(ConfigError, match="is not a rate"):
        parse_rate(f"{number}Mbit")
    with pytest.raises(ConfigError, match="is not a size"):
        parse_size(f"{number}GB")


@pytest.mark.parametrize(
    ("parse", "units", "sentence"),
    [
        (parse_rate, ["", "M", "MB", " MB/s", "Mb", "Mbps", "Mibit", "Mbit/h"], NO_RATE),
        (parse_size, ["", "G", "Gb", "gb", "GiB", "Gbit"], NO_SIZE),
    ],
)
def test_ambiguous_unit_error_shows_the_expected_format(
    parse: Callable[[str], float], units: list[str], sentence: str
) -> None:
    for unit in units:
        with pytest.raises(ConfigError) as refusal:
            parse(f"200{unit}")
        assert str(refusal.value) == f"'200{unit}' {sentence}"


def test_near_zero_rate_or_size_is_refused() -> None:
    for text in ("0Mbit", "31999 bit/s"):
        with pytest.raises(ConfigError, match=f"^'{text}'.*32kbit"):
            parse_rate(text)
    for text in ("0GB", "0.0001kB"):
        with pytest.raises(ConfigError, match=f"^'{text}'.*zero"):
            parse_size(text)


@pytest.mark.parametrize(
    ("size_bytes", "text"),
    [(0, "0 B"), (999, "999 B"), (3_000_000, "3 MB"), (200 * 10**9, "200 GB"), (1_500_000_000_000, "1.5 TB")],
)
def test_a_size_is_formatted_with_the_largest_unit_that_fits(size_bytes: int, text: str) -> None:
    assert exact_size(size_bytes) == text
