"""`peer.lm.daemon.config` merges flags, config.toml and defaults, and evaluates the allowed training hours."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from peer.errors import ConfigError
from peer.lm.daemon.config import Config
from peer.node.config import SwarmConfig
from peer.node.hours import DAY_MINUTES, DailyHours

KEY = "12D3KooWP9TBWwJ4zU7iGMT7ZwaFK8MoTgYqcCLtKdFumW6AfJ2Z"
ONE = f"/ip4/203.0.113.5/tcp/7700/p2p/{KEY}"
TWO = f"/dns4/peer.example.org/tcp/7701/p2p/{KEY}"


def load(home: Path, written: str = "", **flags: Any) -> Config:
    (home / "config.toml").write_text(written)
    return Config.load({"home": str(home), **flags})


def test_defaults_apply_without_flags_or_file(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    assert Config.load({}) == Config() == Config(home=tmp_path / ".peerloom")


def test_one_bootstrap_address_needs_no_list(tmp_path: Path) -> None:
    assert load(tmp_path, f'bootstrap = "{ONE}"').bootstrap == SwarmConfig.of({"bootstrap": ONE}).bootstrap == (ONE,)


WRITTEN = f"""
model = "gpt-nano"
inner = "lordo"
bootstrap = ["{ONE}", "{TWO}"]
data = "book.txt"
rounds = 7
device = "cuda:1"
port = 7702
announce = "peer.example.org"
max_upload = "20Mbit"
max_download = "800 kbit/s"
quota = "200GB"
hours = "22:00-07:00,12:00-13:00"
share = 0.25
json = true
"""


def test_file_supports_every_setting_except_the_home(tmp_path: Path) -> None:
    assert load(tmp_path, WRITTEN) == Config(
        home=tmp_path,
        model="gpt-nano",
        inner="lordo",
        bootstrap=(ONE, TWO),
        data=(str(tmp_path / "book.txt"),),
        rounds=7,
        device="cuda:1",
        port=7702,
        announce="peer.example.org",
        max_upload=20e6,
        max_download=800e3,
        quota=200 * 10**9,
        hours=DailyHours(((1320, 420), (720, 780))),
        share=0.25,
        json=True,
    )


def test_data_may_be_one_source_or_several(tmp_path: Path) -> None:
    assert load(tmp_path, 'data = ["a", "b@2"]').data == (f"{tmp_path}/a", f"{tmp_path}/b@2")
    assert load(tmp_path, 'data = "a"', data=("c", "d")).data == ("c", "d")
    with pytest.raises(ConfigError, match=r"'a@0'.*weight"):
        load(tmp_path, "", data=("a@0",))


def test_flag_overrides_the_file(tmp_path: Path) -> None:
    flags = {"model": "gpt-10m", "bootstrap": (TWO,), "port": 0, "max_upload": "1Gbit", "share": 1, "json": False}
    expected = replace(
        load(tmp_path, WRITTEN), model="gpt-10m", bootstrap=(TWO,), port=0, max_upload=1e9, share=1.0, json=False
    )
    assert load(tmp_path, WRITTEN, **flags) == expected


def test_omitted_flags_keep_the_values_from_the_file(tmp_path: Path) -> None:
    assert load(tmp_path, WRITTEN, run=None, port=None, json=None, bootstrap=()) == load(tmp_path, WRITTEN)


def test_file_and_flags_override_command_defaults(tmp_path: Path) -> None:
    defaults = {"home": tmp_path / "elsewhere", "port": 7700}
    assert Config.load({"port": None}, defaults) == Config(home=tmp_path / "elsewhere", port=7700)
    (tmp_path / "config.toml").write_text("port = 5")
    assert Config.load({"home": str(tmp_path)}, defaults).port == 5
    assert Config.load({"home": str(tmp_path), "port": 6}, defaults).port == 6


def test_a_run_has_its_own_model_unless_one_is_given_with_it(tmp_path: Path) -> None:
    assert load(tmp_path, run="run.toml").model == ""
    assert load(tmp_path, run="run.toml", model="gpt-10m").model == "gpt-10m"
    assert load(tmp_path, 'model = "gpt-10m"', run="run.toml").model == ""
    assert load(tmp_path, 'inner = "lordo"', run="run.toml").inner is None
    assert load(tmp_path, run="run.toml", inner="lordo").inner == "lordo"
    assert load(tmp_path, 'run = "run.toml"', model="gpt-10m").model == "gpt-10m"


def test_relative_path_in_the_file_is_resolved_against_its_folder(tmp_path: Path) -> None:
    assert load(tmp_path, 'run = "run.toml"').run == tmp_path / "run.toml"
    assert load(tmp_path, run="run.toml").run == Path("run.toml")


def test_a_home_continues_its_run_unless_another_one_is_named(tmp_path: Path) -> None:
    (tmp_path / "run.toml").write_text('model = "gpt-nano"')
    found = Config.load({"home": str(tmp_path)})
    assert (found.run, found.model) == (tmp_path / "run.toml", "")
    again = Config.load({"home": str(tmp_path), "inner": "lordo"})
    assert (again.run, again.model, again.inner) == (tmp_path / "run.toml", "", "lordo")
    assert Config.load({"home": str(tmp_path), "model": "gpt-10m"}).run is None
    assert Config.load({"home": str(tmp_path), "run": "other.toml"}).run == Path("other.toml")


def test_equivalent_bootstrap_addresses_are_deduplicated() -> None:
    found = Config.of({"bootstrap": (ONE, TWO, ONE.replace("/p2p/", "/ipfs/"), f" {ONE}\n")})
    assert found.bootstrap == (ONE, TWO)


REFUSED: list[tuple[str, dict[str, Any], str]] = [
    ("prot = 1", {}, r"config.toml': unknown key 'prot'; did you mean 'port'\?"),
    ('home = "x"', {}, "config.toml': home cannot be set"),
    ("port = ", {}, "config.toml': invalid TOML"),
    ("port = 65536", {}, "config.toml': port is 65536; the value must be less than or equal to 65535"),
    ("", {"rounds": 0}, "^rounds is 0; the value must be greater than or equal to 1"),
    ("", {"inner": "lord"}, "^inner: 'lord' .* adamw, lordo, muon"),
    ("bootstrap = 4", {}, "config.toml': bootstrap is 4; the value must be a valid tuple"),
    ('bootstrap = ["/ip4/1.2.3.4"]', {}, r"bootstrap: .*'/ip4/1.2.3.4' is malformed.*/ip4/203.0.113.5"),
    ("max_upload = 20", {}, "config.toml': max_upload: '20' is not a rate; specify bit/s with a unit"),
    ("", {"max_download": "2.5 MB/s"}, "^max_download: '2.5 MB/s' is not a rate"),
    ("", {"quota": "200"}, "^quota: '200' is not a size; specify bytes with a unit, such as 200GB"),
    ("", {"hours": "7:00-7:00"}, "^hours: '7:00-7:00' is an empty range; change the end time, or omit hours"),
    ("share = 0.0", {}, "config.toml': share is 0.0; the value must be greater than or equal to 0.01"),
    ("", {"share": float("nan")}, "share is NaN; the value must be a finite number"),
    ("", {"device": "gpu"}, "^device: 'gpu' is not allowed; expected auto, cpu"),
    ("", {"announce": "a b"}, "'a b' is malformed"),
    ("", {"metrics": "here"}, "^metrics: 'here' is not a valid address; use a port such as 9464"),
    ("", {"run": "~nobody-of-that-name/x"}, "^run: '~nobody-of-that-name/x' refers to an unknown user"),
    ("", {"log": ("tensorbord",)}, "^log: 'tensorbord' is not allowed; expected tensorboard"),
]


@pytest.mark.parametrize(("written", "flags", "sentence"), REFUSED)
def test_invalid_setting_is_refused_with_advice(
    written: str, flags: dict[str, Any], sentence: str, tmp_path: Path
) -> None:
    with pytest.raises(ConfigError, match=sentence) as caught:
        load(tmp_path, written, **flags)
    assert "\n" not in str(caught.value)


# ---------------------------------------------------------------- training hours


@pytest.mark.parametrize(
    ("text", "windows", "plain"),
    [
        ("9:30-17:05", ((570, 1025),), "09:30-17:05"),
        (" 22:00 - 07:00 , 12:00-13:00", ((1320, 420), (720, 780)), "22:00-07:00,12:00-13:00"),
        ("18:00-24:00", ((1080, 0),), "18:00-00:00"),
    ],
)
def test_hours_are_parsed_and_formatted(text: str, windows: tuple[tuple[int, int], ...], plain: str) -> None:
    hours = DailyHours.parse(text)
    assert hours.windows == windows
    assert str(hours) == plain


@pytest.mark.parametrize(
    "text", ["", "22-7", "22:00", "25:00-07:00", "22:60-07:00", "22:00-24:01", "22:00-07:00,", "٢٢:00-07:00"]
)
def test_malformed_hours_error_shows_the_expected_format(text: str) -> None:
    with pytest.raises(ConfigError) as caught:
        DailyHours.parse(text)
    assert f"'{text}'" in str(caught.value) and "22:00-07:00" in str(caught.value)


minutes = st.integers(0, DAY_MINUTES - 1)
windows = st.tuples(minutes, minutes).filter(lambda window: window[0] != window[1])


@given(st.lists(windows, min_size=1, max_size=4))
@example([(480, 600), (600, 720), (660, 780)])  # adjacent and overlapping windows
@example([(0, 720), (720, 0)])  # always open
def test_hours_are_open_in_every_minute_of_their_windows(chosen: list[tuple[int, int]]) -> None:
    inside: set[int] = set()
    for start, end in chosen:
        minute = start
        while minute != end:
            inside.add(minute)
            minute = (minute + 1) % DAY_MINUTES
    hours = DailyHours(tuple(chosen))
    assert {minute for minute in range(DAY_MINUTES) if hours.open_at(minute)} == inside
