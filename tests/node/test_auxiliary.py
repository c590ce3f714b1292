"""Auxiliary peers mix the swarm, keep to their limits, and can fail or lie. The peers run on the virtual clock."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

import pytest
import torch

from peer.averaging.auxiliary import AMPLE_SHARE, LIMITED_SHARE, REPORT_ROUNDS
from peer.averaging.codec import ONE_BIT_RATIO
from peer.averaging.outcomes import ANSWER_S
from peer.replica.auxiliary import auxiliary_weight
from peer.run.definition import ExchangeConfig, OuterConfig
from peer.simulation.virtual_runtime import run_virtual
from peer.system import runtime
from tests.node.auxiliary_swarm import RUN, SERVERS, STEP_S, AuxiliarySwarm

SERVER, SECOND = SERVERS


def play[T](folder: Path, scenario: Callable[[AuxiliarySwarm], Awaitable[T]], **options: Any) -> T:
    async def main() -> T:
        swarm = AuxiliarySwarm(folder, **options)
        try:
            return await scenario(swarm)
        finally:
            await swarm.stop()

    return run_virtual(main(), seed=0)


def divergence(swarm: AuxiliarySwarm, members: list[str]) -> float:
    return float(torch.stack([swarm.weights(each) for each in members]).var(0).mean().sqrt())


def share_of_upload(swarm: AuxiliarySwarm, members: list[str], server: str, since_s: float) -> float:
    sent = [
        sum(each["bytes_sent"] for name in members for each in swarm.exchanges(name, partner, since_s))
        for partner in (server, None)
    ]
    return float(sent[0] / sent[1])


@pytest.mark.slow
def test_it_brings_peers_with_thin_uplinks_closer_together(tmp_path: Path) -> None:
    async def measure(swarm: AuxiliarySwarm, has_server: bool) -> float:
        members = swarm.start_members(8)
        if has_server:
            swarm.start_server()
        await asyncio.sleep(80)
        divergences = []  # A single one depends by a tenth on which exchanges are open.
        for _ in range(5):
            await asyncio.sleep(10)
            divergences.append(divergence(swarm, members))
        if has_server:
            assert share_of_upload(swarm, members, SERVER, 40) == pytest.approx(LIMITED_SHARE, abs=0.1)
            assert not [each for log in swarm.records.values() for each in log if each["event"] == "alarm"]
        return fmean(divergences)

    run = replace(
        RUN, outer=OuterConfig(lag_rounds=1e6)
    )  # Without momentum, the divergence depends only on the mixing.
    with_server, without = (
        play(tmp_path / str(each), partial(measure, has_server=each), run=run) for each in (True, False)
    )
    assert with_server < 0.8 * without


@pytest.mark.slow
def test_the_lag_is_shorter_only_while_members_exchange_with_it(tmp_path: Path) -> None:
    async def scenario(swarm: AuxiliarySwarm) -> None:
        swarm.inner = partial(torch.optim.Adam, betas=(0.0, 0.99))
        members = swarm.start_members(5)
        swarm.start_server()

        async def sweeps_per_lag_after(seconds: float) -> float:
            await asyncio.sleep(seconds)
            replicas = [swarm.node(name).replica for name in members]
            return fmean(each.outer.lag_steps * each.status.step_s / each.sweep_s for each in replicas)

        assert 2.5 < await sweeps_per_lag_after(70) < 3.6
        swarm.hub.partition([SERVER])
        assert await sweeps_per_lag_after(100) == pytest.approx(5, rel=0.1)

    play(tmp_path, scenario)


@pytest.mark.slow
def test_the_swarm_learns_as_fast_with_it_as_without(tmp_path: Path) -> None:
    async def progress(swarm: AuxiliarySwarm, has_server: bool) -> float:
        members = swarm.start_members(4)
        swarm.gradients = dict.fromkeys(members, lambda each: -torch.ones_like(each))
        if has_server:
            swarm.start_server()
        await asyncio.sleep(60)
        before = swarm.weights(members[0]).mean()
        await asyncio.sleep(40)
        return float(swarm.weights(members[0]).mean() - before)

    run = replace(RUN, exchange=ExchangeConfig(per_round=8, codec="none"), outer=OuterConfig(gain=1.0, lag_rounds=0.5))
    with_server, without = (
        play(tmp_path / str(each), partial(progress, has_server=each), run=run, sweep_s=0.1) for each in (True, False)
    )
    assert with_server == pytest.approx(without, rel=0.1)


@pytest.mark.slow
def test_it_catches_up_with_members_that_it_has_fallen_behind(tmp_path: Path) -> None:
    async def scenario(swarm: AuxiliarySwarm) -> None:
        swarm.initial = 0.0
        members = swarm.start_members(4)
        swarm.start_server()
        await asyncio.sleep(240)  # It overtakes the members at first.
        assert float(swarm.weights(members[0]).mean()) > 0.8
        assert float(swarm.weights(SERVER).mean()) == pytest.approx(float(swarm.weights(members[0]).mean()), abs=0.03)

    play(tmp_path, scenario, run=replace(RUN, outer=OuterConfig(gain=1.0)))


def test_it_serves_joiners_as_soon_as_it_has_the_model_also_in_the_first_round(tmp_path: Path) -> None:
    async def scenario(swarm: AuxiliarySwarm) -> None:
        swarm.start_members(1)
        await asyncio.sleep(40)
        swarm.start_server()
        await swarm.until(lambda: swarm.events(SERVER, "start"))
        (joiner,) = swarm.start_members(1)
        await swarm.until(lambda: swarm.events(joiner, "start"))
        assert [(each["donor"], each["round"]) for each in swarm.events(joiner, "state-sync")] == [(SERVER, 0)]

    play(tmp_path, scenario, run=replace(RUN, round_seconds=120.0))


@pytest.mark.slow
def test_a_slice_on_which_its_download_is_outdated_is_averaged_all_the_same(tmp_path: Path) -> None:
    async def scenario(swarm: AuxiliarySwarm) -> None:
        members = swarm.start_members(4)
        swarm.start_server()
        await swarm.until(lambda: swarm.events(SERVER, "state-sync"))
        rows = swarm.weights(SERVER)[3::16]
        rows *= -1
        await asyncio.sleep(80)
        assert len(swarm.events(SERVER, "state-sync")) == 1
        assert float(rows.mean()) == pytest.approx(float(swarm.weights(members[0])[3::16].mean()), abs=0.05)

    play(tmp_path, scenario)


@pytest.mark.slow
def test_members_use_their_allowance_for_one_bit_exchanges_although_offers_are_rare(tmp_path: Path) -> None:
    async def scenario(swarm: AuxiliarySwarm) -> None:
        members = swarm.start_members(8)
        swarm.start_server()
        await asyncio.sleep(100)
        since_s = runtime.monotonic()
        # The neighbors get their share in one burst per `RECENT_EXCHANGES`, which take this long.
        await asyncio.sleep(110)
        sent_bytes = sum(each["bytes_sent"] for name in members for each in swarm.exchanges(name, None, since_s))
        assert 8 * sent_bytes > 0.9 * len(members) * 110 * swarm.upload
        slices = sum(each["slices"] for name in members for each in swarm.exchanges(name, SERVER, since_s))
        assert slices > 0.85 * LIMITED_SHARE * 2.5 * len(members) * 110  # The upload pays for 2.5 slices per second.

    play(tmp_path, scenario, run=replace(RUN, exchange=ExchangeConfig(per_round=20)))


@pytest.mark.slow
def test_distant_members_need_not_turn_to_their_neighbors(tmp_path: Path) -> None:
    async def scenario(swarm: AuxiliarySwarm) -> None:
        members = swarm.start_members(12)
        swarm.start_server()
        await asyncio.sleep(150)
        assert share_of_upload(swarm, members, SERVER, 60) > LIMITED_SHARE - 0.05

    play(tmp_path, scenario, latency_s=0.15)  # Each member needs about half of its slices in open exchanges.


@pytest.mark.slow
def test_peers_with_ample_upload_spend_little_of_it_there(tmp_path: Path) -> None:
    async def scenario(swarm: AuxiliarySwarm) -> None:
        members = swarm.start_members(3)
        swarm.start_server()
        await asyncio.sleep(100)
        assert 0 < share_of_upload(swarm, members, SERVER, 30) < 2 * AMPLE_SHARE

    play(tmp_path, scenario, run=replace(RUN, exchange=ExchangeConfig(per_round=8)), sweep_s=0.1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("server_ratio", "download_ratio", "expected_ratio"),
    [(100, None, 3.5), (3, None, 1.4), (100, 2, 1.4)],
    ids=["spare upload", "scarce upload", "limited download"],
)
def test_the_reply_has_one_bit_only_if_both_can_afford_it(
    tmp_path: Path, server_ratio: float, download_ratio: float | None, expected_ratio: float
) -> None:
    async def scenario(swarm: AuxiliarySwarm) -> None:
        members = swarm.start_members(4, max_download=download_ratio and download_ratio * swarm.upload)
        swarm.start_server(max_upload=server_ratio * swarm.upload)
        await asyncio.sleep(160)
        exchanges = swarm.exchanges(SERVER, since_s=60)
        sent, received = (sum(each[key] for each in exchanges) for key in ("bytes_sent", "bytes_received"))
        assert sent / received == pytest.approx(expected_ratio, rel=0.2)
        assert 8 * sent / 100 < 1.1 * server_ratio * swarm.upload
        used = sum(each["bytes_sent"] for name in members for each in swarm.exchanges(name, since_s=60))
        assert 8 * used / 100 > 0.85 * len(members) * swarm.upload  # What it cannot take goes to the neighbors.

    play(tmp_path, scenario)


@pytest.mark.slow
def test_a_killed_one_is_replaced_and_taken_back(tmp_path: Path) -> None:
    async def scenario(swarm: AuxiliarySwarm) -> None:
        members = swarm.start_members(4)
        for server in SERVERS:
            swarm.start_server(server)
        await asyncio.sleep(80)
        shares = [share_of_upload(swarm, members, server, 30) for server in SERVERS]
        assert sum(shares) == pytest.approx(LIMITED_SHARE, abs=0.1) and min(shares) > 0
        swarm.hub.partition([SERVER], [SECOND])
        await asyncio.sleep(80)  # An exchange takes about six seconds, and counts only once it has ended.
        used = sum(each["bytes_sent"] for name in members for each in swarm.exchanges(name, since_s=80))
        assert 8 * used / 80 > 0.85 * len(members) * swarm.upload
        await asyncio.sleep(102)
        swarm.hub.partition([SECOND])
        returned_s = runtime.monotonic()
        await swarm.until(lambda: swarm.exchanges(SERVER, since_s=returned_s))  # It first downloads the model.
        assert (resumed_s := runtime.monotonic()) - returned_s < 160
        await asyncio.sleep(100)
        assert share_of_upload(swarm, members, SERVER, resumed_s + 20) > 0.6
        # Its download was one member's model of four sweeps ago, and must not have pulled the swarm there.
        errors = torch.stack([swarm.weights(each) for each in (SERVER, *members)]) - 1
        assert errors[0].norm() < errors[1:].flatten(1).norm(dim=1).mean()

    play(tmp_path, scenario)


@pytest.mark.slow
def test_one_that_is_added_later_takes_what_the_first_cannot_carry(tmp_path: Path) -> None:
    async def scenario(swarm: AuxiliarySwarm) -> None:
        members = swarm.start_members(8)
        max_upload = 0.5 * ONE_BIT_RATIO * len(members) * swarm.upload
        swarm.start_server(max_upload=max_upload)
        await asyncio.sleep(60)
        swarm.start_server(SECOND, max_upload=max_upload)
        await asyncio.sleep(100)
        shares = [share_of_upload(swarm, members, server, 100) for server in SERVERS]
        assert sum(shares) == pytest.approx(LIMITED_SHARE, abs=0.1) and min(shares) > sum(shares) / 4
        exchanges = [each for server in SERVERS for each in swarm.exchanges(server, since_s=100)]
        sent, received = (sum(each[key] for each in exchanges) for key in ("bytes_sent", "bytes_received"))
        assert sent / received > 3  # Nearly all replies have one bit.

    play(tmp_path, scenario)


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 3, pytest.param(30, marks=pytest.mark.release)])
def test_one_that_is_not_needed_stays_as_current_as_a_member_and_leaves_the_rest_to_the_first(
    tmp_path: Path, count: int
) -> None:
    async def scenario(swarm: AuxiliarySwarm) -> None:
        members = swarm.start_members(count)
        for server in SERVERS:
            swarm.start_server(server)
        await asyncio.sleep(140)
        first, spare = (sum(each["slices"] for each in swarm.exchanges(server, since_s=60)) for server in SERVERS)
        assert 0.5 < spare / ((first + spare) / count) < 3
        lag = swarm.node(members[0]).replica.status.round - swarm.node(SECOND).replica.status.round
        assert lag <= REPORT_ROUNDS < RUN.exchange.max_lag
        assert len(swarm.events(SECOND, "state-sync")) == 1 and not swarm.events(SECOND, "alarm")

    play(tmp_path, scenario)


@pytest.mark.slow
def test_members_stop_following_one_that_sends_garbage(tmp_path: Path) -> None:
    async def scenario(swarm: AuxiliarySwarm) -> None:
        members = swarm.start_members(4)
        swarm.start_server()
        await asyncio.sleep(30)
        for _ in range(200):
            swarm.weights(SERVER).normal_()
            await asyncio.sleep(1)
        assert share_of_upload(swarm, members, SERVER, 130) < 2 * AMPLE_SHARE
        assert float(swarm.weights(members[0]).mean()) > 0.85

    play(tmp_path, scenario)


@pytest.mark.slow
def test_it_goes_on_serving_the_members_that_stay(tmp_path: Path) -> None:
    async def scenario(swarm: AuxiliarySwarm) -> None:
        members = swarm.start_members(5)
        swarm.start_server()
        await asyncio.sleep(30)
        swarm.hub.partition(*([each] for each in members[2:]))
        await asyncio.sleep(200)
        assert share_of_upload(swarm, members[:2], SERVER, 160) > 0.6

    play(tmp_path, scenario)


@pytest.mark.slow
def test_a_member_with_a_fast_connection_gets_a_bounded_share(tmp_path: Path) -> None:
    async def scenario(swarm: AuxiliarySwarm) -> None:
        members = swarm.start_members(3)
        swarm.upload *= 16
        members += swarm.start_members(1)
        swarm.start_server()
        await asyncio.sleep(180)
        *slow, fast = (sum(each["slices"] for each in swarm.exchanges(SERVER, name, 60)) for name in members)
        assert max(slow) < fast < 5 * max(slow)

    play(tmp_path, scenario, sweep_s=48.0)


@pytest.mark.slow
def test_it_takes_on_no_more_than_its_cpu_allows(tmp_path: Path) -> None:
    async def count_open(swarm: AuxiliarySwarm, max_jobs: float) -> float:
        """Return the mean number of open exchanges of a server whose jobs take seconds."""
        members = swarm.start_members(4)
        swarm.start_server(max_jobs=max_jobs)
        await asyncio.sleep(45)  # During its warm-up, exchanges cannot share a slice.
        swarm.peers[SERVER].process.max_job_s = 6.0
        await asyncio.sleep(60)
        used = sum(each["bytes_sent"] for name in members for each in swarm.exchanges(name, since_s=55))
        assert 8 * used / 50 > 0.85 * len(members) * swarm.upload  # What it declines goes to the neighbors.
        return float(sum(each["seconds"] for each in swarm.exchanges(SERVER, since_s=55)) / 50)

    limited, unlimited = (play(tmp_path / str(each), partial(count_open, max_jobs=each)) for each in (2, 1000))
    assert 2 < limited < 0.6 * unlimited  # An open exchange may also be waiting for the network.


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 3, pytest.param(30, marks=pytest.mark.release)])
def test_one_that_is_short_of_upload_slows_nobody_down_and_says_so(tmp_path: Path, count: int) -> None:
    def start_unequal_members(swarm: AuxiliarySwarm) -> list[str]:
        members = []
        for upload in [swarm.upload * (1, 0.5, 2)[index % 3] for index in range(count)]:
            swarm.upload = upload
            members += swarm.start_members(1)
        return members

    async def count_slices(swarm: AuxiliarySwarm, members: list[str]) -> int:
        since_s = runtime.monotonic()
        await asyncio.sleep(period_s)
        return sum(each["slices"] for name in members for each in swarm.exchanges(name, since_s=since_s))

    async def without_server(swarm: AuxiliarySwarm) -> int:
        members = start_unequal_members(swarm)
        await asyncio.sleep(20)
        return await count_slices(swarm, members)

    async def with_server(swarm: AuxiliarySwarm) -> None:
        def alarms() -> list[bool]:
            return [each["on"] for each in swarm.events(SERVER, "alarm") if each["what"] == "overloaded"]

        thin_bits_per_s = max(0.5, count / 10) * swarm.upload
        members = start_unequal_members(swarm)
        swarm.start_server()
        await asyncio.sleep(40)
        assert not alarms()
        swarm.connect(SERVER, thin_bits_per_s)
        await asyncio.sleep(80)
        assert await count_slices(swarm, members) > 0.9 * slices
        async with asyncio.timeout(900):  # Few members make few offers, so it takes longer to be sure.
            while not alarms():
                await asyncio.sleep(5)
        swarm.connect(SERVER, 1e9)
        await swarm.until(lambda: alarms() == [True, False])
        await asyncio.sleep(20)
        assert share_of_upload(swarm, members, SERVER, runtime.monotonic() - 20) > LIMITED_SHARE - 0.15

    period_s = max(40, 240 / count)
    options = {"run": replace(RUN, round_seconds=60.0), "latency_s": 0.02}
    slices = play(tmp_path / "without", without_server, **options)
    play(tmp_path / "with", with_server, **options)


@pytest.mark.slow
@pytest.mark.parametrize("outage_s", [50, 90])  # Its record lasts for a minute.
def test_one_that_has_been_away_does_not_call_itself_overloaded(tmp_path: Path, outage_s: float) -> None:
    async def scenario(swarm: AuxiliarySwarm) -> None:
        members = swarm.start_members(2)
        swarm.start_server()
        await asyncio.sleep(40)
        swarm.hub.partition([SERVER])
        await asyncio.sleep(outage_s)
        swarm.hub.partition()
        since_s = runtime.monotonic()
        await asyncio.sleep(60)
        assert all(swarm.exchanges(name, SERVER, since_s) for name in members)
        assert not swarm.peers[SERVER].alarms("overloaded")

    play(tmp_path, scenario, run=replace(RUN, exchange=ExchangeConfig(per_round=200)), sweep_s=2.0)


def test_an_offer_that_waits_in_its_queue_leaves_the_other_slices_to_the_neighbors(tmp_path: Path) -> None:
    async def scenario(swarm: AuxiliarySwarm) -> None:
        swarm.shape = (64, 128)  # four slices
        first, second = swarm.start_members(2)
        swarm.start_server()
        await swarm.until(lambda: swarm.exchanges(first, SERVER) and swarm.exchanges(second, SERVER))
        swarm.peers[SERVER].process.suspend()
        since_s = runtime.monotonic() + 2 * STEP_S
        await asyncio.sleep(ANSWER_S)
        swarm.peers[SERVER].process.resume()
        assert swarm.exchanges(first, second, since_s)

    play(tmp_path, scenario)


@pytest.mark.slow
def test_it_pauses_at_its_quota(tmp_path: Path) -> None:
    async def scenario(swarm: AuxiliarySwarm) -> None:
        swarm.start_members(2)
        swarm.start_server(quota=150_000)
        await asyncio.sleep(120)
        (pause,) = swarm.events(SERVER, "pause")
        assert pause["reason"] == "quota"
        assert swarm.exchanges(SERVER) and not swarm.exchanges(SERVER, since_s=pause["at_s"] + 2)

    play(tmp_path, scenario)


@pytest.mark.slow
def test_it_serves_the_final_adapter_of_a_run_whose_base_model_it_lacks(tmp_path: Path) -> None:
    async def scenario(swarm: AuxiliarySwarm) -> None:
        swarm.initial = 0.0
        members = swarm.start_members(2, frozen=True)
        swarm.start_server()
        await asyncio.sleep(200)
        assert all(swarm.peers[each].swarm.end and swarm.peers[each].swarm.is_one_model for each in members)
        assert swarm.peers[SERVER].swarm.is_one_model
        (joiner,) = swarm.start_members(1, frozen=True)
        await asyncio.sleep(100)
        torch.testing.assert_close(swarm.weights(joiner), swarm.weights(SERVER), rtol=0, atol=0)
        assert float(torch.dist(swarm.weights(joiner), swarm.weights(members[0])) / swarm.weights(joiner).norm()) < 0.02

    play(tmp_path, scenario, run=replace(RUN, rounds=3), sweep_s=4.0)


@pytest.mark.release
def test_128_peers_have_many_exchanges_open_without_overshooting(tmp_path: Path) -> None:
    async def scenario(swarm: AuxiliarySwarm) -> None:
        members = swarm.start_members(128)
        swarm.start_server()
        await asyncio.sleep(50)  # It declines most offers until it has warmed up.
        offsets = []
        for _ in range(3):
            await asyncio.sleep(10)
            mean = torch.stack([swarm.weights(each) for each in members]).mean(0)
            offsets.append(float((swarm.weights(SERVER) - mean).std()) / divergence(swarm, members))
        exchanges = swarm.exchanges(SERVER, since_s=50)
        assert sum(each["seconds"] for each in exchanges) / 30 > 48  # the mean number of open exchanges
        assert share_of_upload(swarm, members, SERVER, 50) > LIMITED_SHARE - 0.05
        assert max(offsets) < 0.4  # It stays much closer to the mean than a member does.

    play(tmp_path, scenario, run=replace(RUN, round_seconds=60.0), sweep_s=32.0, latency_s=0.02)


def test_it_weighs_nothing_for_one_member_and_several_members_for_many() -> None:
    assert [round(auxiliary_weight(count, 1.0)) for count in (1, 8, 32, 128)] == [0, 4, 16, 64]
    assert auxiliary_weight(32, 1.0, sweeps=1.0) < 1


@pytest.mark.virtual
async def test_the_shared_link_also_leads_to_a_second_auxiliary_peer(tmp_path: Path) -> None:
    swarm = AuxiliarySwarm(tmp_path)
    (name,) = swarm.start_members(1)
    await swarm.until(lambda: swarm.events(name, "start"))
    assert {f"{each}:1" for each in SERVERS} <= set(swarm.peers[name].swarm.node.life.access.link.bootstraps)
    await swarm.stop()
