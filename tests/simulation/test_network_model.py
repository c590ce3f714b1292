"""Transfer times, tested against closed forms; churn, tested against its Markov chain's stationary distribution."""

import math
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.errors import ConfigError
from peer.simulation.network_model import (
    AWAY_ROUNDS,
    Change,
    Link,
    Links,
    OnlineTimes,
    allreduce_bytes,
    churn,
    churn_by_rate,
    churn_by_trace,
)

MB = 1_000_000


def load(folder: Path, text: str, peers: int = 4) -> Links:
    path = folder / "links.toml"
    path.write_text(text)
    return Links.load(path, peers)


def trace(folder: Path, text: str, peers: int = 3) -> tuple[Change, ...]:
    path = folder / "trace.txt"
    path.write_text(text)
    return churn_by_trace(path, peers)


def shares_of_time(changes: Sequence[Change], peers: int, end_s: float) -> dict[int, float]:
    """Return the fraction of time spent at each number of present peers."""
    shares = dict.fromkeys(range(peers + 1), 0.0)
    present, since_s = peers, 0.0
    for change in changes:
        shares[present] += (change.at_s - since_s) / end_s
        present, since_s = present + (1 if change.present else -1), change.at_s
    shares[present] += (end_s - since_s) / end_s
    return shares


# ---------------------------------------------------------------- transfers, exchanges and all-reduce


def test_transfer_time_is_both_latencies_plus_size_over_the_slower_rate() -> None:
    links = Links((Link(10, 100, 0.02), Link(50, 5, 0.03)))
    assert links.transfer_s(0, 1, MB) == pytest.approx(0.05 + 8 / 5)
    assert links.transfer_s(1, 0, MB) == pytest.approx(0.05 + 8 / 50)
    assert links.transfer_s(0, 1, 0) == pytest.approx(0.05)


@pytest.mark.parametrize("n", [2, 3, 16])
def test_equal_peers_send_2_n_minus_1_parts_of_one_nth_each(n: int) -> None:
    links = Links((Link(20, 100, 0.01),) * n)
    assert links.allreduce_s(range(n), 100 * MB) == pytest.approx(2 * 0.02 + 2 * (n - 1) * 800 / n / 20)


def test_single_peer_all_reduce_is_free() -> None:
    links = Links((Link(1, 1, 1),))
    assert links.allreduce_s([0], 100 * MB) == 0
    assert allreduce_bytes(1, 100 * MB) == 0


@pytest.mark.parametrize("mbits", [(1, 9), (3, 4, 5), (1, 100, 100), (3, 10, 10, 30), (6, 7, 8, 9)])
def test_an_all_reduce_is_as_fast_as_the_best_division_of_the_averaging(mbits: tuple[int, ...]) -> None:
    shares = np.random.default_rng(0).dirichlet([0.5] * len(mbits), 100_000)
    # Each peer sends the others' parts of its own update, and its part of the mean to each of them.
    best_s = (((1 - shares) + (len(mbits) - 1) * shares) / mbits).max(1).min()
    uplinks = Links(tuple(Link(up_mbit=each) for each in mbits))
    downlinks = Links(tuple(Link(down_mbit=each) for each in mbits))
    for links in (uplinks, downlinks):
        assert links.allreduce_s(range(len(mbits)), MB / 8) == pytest.approx(best_s, rel=0.01)


def test_an_all_reduce_takes_two_trips_between_the_most_distant_peers() -> None:
    assert Links(tuple(Link(latency_s=each) for each in (1.0, 0.0, 2.0, 0.5))).allreduce_s(range(4), MB) == 6


# ---------------------------------------------------------------- the links file


def test_a_file_describes_groups_of_links(tmp_path: Path) -> None:
    text = """
    step_s = 0.6
    [[peers]]
    count = 2
    up_mbit = 10
    down_mbit = 50.5
    latency_ms = 40
    speed = 2
    [[peers]]
    """
    home = Link(10.0, 50.5, 0.04, 0.3)
    assert load(tmp_path, text, 3) == Links((home, home, Link(step_s=0.6)))
    assert load(tmp_path, "[[peers]]", 2) == Links.ideal(2)


def test_the_example_of_the_documentation_has_four_kinds_of_links() -> None:
    assert len(set(Links.load(Path(__file__).parents[2] / "benchmarks" / "grids" / "links.toml", 8).peers)) == 4


@pytest.mark.parametrize(("peers", "found"), [(1, "a"), (8, "aabaabaa")])
def test_groups_are_repeated_or_truncated(peers: int, found: str, tmp_path: Path) -> None:
    text = "[[peers]]\ncount = 2\nup_mbit = 1\n[[peers]]\nup_mbit = 2"
    names = {1.0: "a", 2.0: "b"}
    assert "".join(names[link.up_mbit] for link in load(tmp_path, text, peers).peers) == found


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("[[peers]]\n[[peers]]\nupmbit = 1", "unknown key 'peers.1.upmbit'; did you mean 'up_mbit'?"),
        ("[[peers]]\nup_mbit = 0", "peers.0.up_mbit is 0; the value must be greater than or equal to 0.001"),
        ("[[peers]]\nauxiliary = true\ngpus = 4", "an auxiliary peer does not train"),
        ("peers = []", "peers is []; "),
        ("step_s 1", "invalid TOML"),
    ],
)
def test_invalid_links_file_is_refused_with_its_name_and_advice(text: str, reason: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        load(tmp_path, text)
    assert str(caught.value).startswith(f"links '{tmp_path / 'links.toml'}': {reason}")


# ---------------------------------------------------------------- churn from a rate


@pytest.mark.parametrize("rate", [0.01, 0.5])
def test_peer_leaves_within_a_round_with_probability_rate(rate: float) -> None:
    peers = 20_000
    changes = churn_by_rate(rate, peers, round_s=30.0, rounds=1, seed=1)
    left = {change.peer for change in changes if not change.present}
    five_sigma = 5 * math.sqrt(peers * rate * (1 - rate))
    assert abs(len(left) - peers * rate) < five_sigma


@pytest.mark.parametrize("rate", [0.02, 0.5])
def test_absence_matches_the_stationary_distribution(rate: float) -> None:
    # Alternating renewals: mean absence / (mean absence + mean stay), with a mean stay of 1 / −ln(1 − rate) rounds.
    peers, rounds, round_s = 200, 2000, 2.0
    shares = shares_of_time(churn_by_rate(rate, peers, round_s, rounds, seed=2), peers, rounds * round_s)
    absent = sum((peers - count) * share for count, share in shares.items()) / peers
    stay = 1 / -math.log(1 - rate)
    assert absent == pytest.approx(AWAY_ROUNDS / (AWAY_ROUNDS + stay), rel=0.05)


def test_one_of_two_peers_always_stays_and_presence_matches_the_markov_chain() -> None:
    # Two states: both → one at rate 2 λ, one → both at rate μ, so both for μ / (μ + 2 λ) of the time.
    rate, rounds = 0.3, 100_000
    shares = shares_of_time(churn_by_rate(rate, 2, 1.0, rounds, seed=3), 2, rounds)
    leave, join = -math.log(1 - rate), 1 / AWAY_ROUNDS
    assert shares[0] == 0
    assert shares[2] == pytest.approx(join / (join + 2 * leave), rel=0.05)


@given(rate=st.floats(0, 0.999), peers=st.integers(1, 6), seed=st.integers(0, 2**32 - 1))
def test_a_peer_is_always_present_and_each_peers_changes_alternate(rate: float, peers: int, seed: int) -> None:
    changes = churn_by_rate(rate, peers, 10.0, 20, seed)
    present = set(range(peers))
    for change in changes:
        assert change.present == (change.peer not in present)
        present ^= {change.peer}
        assert present
    assert all(one.at_s <= other.at_s for one, other in pairwise(changes))
    assert all(0 < change.at_s <= 200 for change in changes)


def test_seed_determines_the_changes_and_a_longer_run_extends_a_shorter_one() -> None:
    short, long = churn_by_rate(0.2, 8, 1.0, 20, seed=6), churn_by_rate(0.2, 8, 1.0, 80, seed=6)
    assert long[: len(short)] == short
    assert len(long) > len(short) > 0
    assert churn_by_rate(0.2, 8, 1.0, 20, seed=5) != short


def test_no_peer_leaves_at_rate_0_or_when_it_is_alone() -> None:
    assert churn_by_rate(0.0, 100, 1.0, 1000, seed=7) == ()
    assert churn_by_rate(0.9, 1, 1.0, 1000, seed=7) == ()


# ---------------------------------------------------------------- churn from a trace


def test_trace_has_one_change_per_line(tmp_path: Path) -> None:
    text = """
    # seconds peer what
    10 1 leave
    10.5 3 leave   # and back at once
    10.5 3 join

    1e2 1 join
    """
    assert trace(tmp_path, text) == (
        Change(10.0, 0, False),
        Change(10.5, 2, False),
        Change(10.5, 2, True),
        Change(100.0, 0, True),
    )


def test_a_peer_whose_first_change_is_a_join_is_absent_at_the_start(tmp_path: Path) -> None:
    changes = trace(tmp_path, "5 2 join\n7 3 leave\n9 3 join")
    assert changes[0] == Change(0.0, 1, False)
    presence = OnlineTimes(changes, 3)
    assert [presence.at(time_s) for time_s in (0, 5, 7, 9)] == [{0, 2}, {0, 1, 2}, {0, 1}, {0, 1, 2}]


def test_peer_may_join_at_the_same_time_as_the_last_one_leaves(tmp_path: Path) -> None:
    presence = OnlineTimes(trace(tmp_path, "0 1 join\n5 1 leave\n5 2 join", 2), 2)
    assert [presence.at(time_s) for time_s in (0, 4, 5)] == [{0}, {0}, {1}]


@pytest.mark.parametrize(
    ("text", "number", "reason"),
    [
        ("1 1 leave\n2 2 leaves", 2, "'2 2 leaves' is invalid"),
        ("1 1", 1, "'1 1' is invalid"),
        ("\n\nsoon 1 leave", 3, "'soon 1 leave' is invalid"),
        ("-1 1 leave", 1, "-1 is not a valid time"),
        ("nan 1 leave", 1, "nan is not a valid time"),
        ("inf 1 leave", 1, "inf is not a valid time"),
        ("1 0 leave", 1, "there is no peer 0"),
        ("1 4 leave", 1, "there is no peer 4"),
        ("1 1 leave\n2 1 leave", 2, "peer 1 is already offline; remove the line"),
        ("1 1 leave\n2 1 join\n3 1 join", 3, "peer 1 is already online; remove the line"),
        ("5 1 leave\n4 2 leave", 2, "4 s is listed after 5 s; sort the lines by time"),
        ("1 1 leave\n1 2 leave\n1 3 leave\n2 1 join", 4, "no peer is online before 2 s; keep at least one"),
        ("1 1 join\n1 2 join\n1 3 join", 1, "no peer is online before 1 s"),
    ],
)
def test_invalid_trace_is_refused_with_the_line_number(text: str, number: int, reason: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        trace(tmp_path, text)
    assert str(caught.value).startswith(f"churn trace '{tmp_path / 'trace.txt'}', line {number}: {reason}")


def test_a_trace_after_which_no_peer_is_present_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="no peer online"):
        trace(tmp_path, "1 1 leave\n2 2 leave\n3 3 leave")


def test_a_trace_that_is_not_text_is_refused(tmp_path: Path) -> None:
    (tmp_path / "trace.txt").write_bytes(b"\xff\xfe")
    with pytest.raises(ConfigError, match="UTF-8"):
        churn_by_trace(tmp_path / "trace.txt", 1)


# ---------------------------------------------------------------- churn settings and peer presence


def test_churn_takes_a_rate_or_the_path_of_a_trace(tmp_path: Path) -> None:
    path = tmp_path / "trace.txt"
    path.write_text("1 2 leave")
    assert churn("0.3", 4, 1.0, 50, 8) == churn_by_rate(0.3, 4, 1.0, 50, 8) != ()
    assert churn(str(path), 4, 1.0, 50, 8) == (Change(1.0, 1, False),)
    with pytest.raises(ConfigError, match=r"'5%': No such file.*0\.05"):
        churn("5%", 4, 1.0, 50, 8)


@pytest.mark.parametrize("spec", ["1", "-0.1", "nan"])
def test_rate_outside_the_unit_interval_is_refused(spec: str) -> None:
    with pytest.raises(ConfigError, match="or the path of a trace"):
        churn(spec, 4, 1.0, 50, 8)


@given(seed=st.integers(0, 1000), start_s=st.floats(0, 120), end_s=st.floats(0, 120))
def test_the_changes_between_two_times_turn_one_set_of_peers_into_the_other(
    seed: int, start_s: float, end_s: float
) -> None:
    start_s, end_s = sorted((start_s, end_s))
    presence = OnlineTimes(churn_by_rate(0.3, 5, 10.0, 10, seed), 5)
    present = set(presence.at(start_s))
    for change in presence.between(start_s, end_s):
        assert start_s < change.at_s <= end_s
        present ^= {change.peer}
    assert presence.at(end_s) == present


def test_change_takes_effect_at_its_own_timestamp() -> None:
    presence = OnlineTimes((Change(2.0, 0, False), Change(3.0, 0, True)), 2)
    assert [presence.at(time_s) for time_s in (0.0, 1.999, 2.0, 2.999, 3.0)] == [{0, 1}, {0, 1}, {1}, {1}, {0, 1}]
    assert presence.between(2.0, 3.0) == (Change(3.0, 0, True),)
    assert presence.between(0.0, 2.0) == (Change(2.0, 0, False),)


def test_the_online_share_of_a_peer_counts_its_visits_until_the_end(tmp_path: Path) -> None:
    presence = OnlineTimes(trace(tmp_path, "10 2 join\n20 3 leave\n30 2 leave\n90 2 join\n200 1 leave"), 3)
    assert [presence.online_share(peer, 100.0) for peer in range(3)] == pytest.approx([1.0, 0.3, 0.2])
