"""`peer doctor`: each check on a healthy and a misconfigured machine, and one run against a real swarm."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from peer.cli.doctor import command
from peer.errors import ConfigError
from peer.lm.daemon import diagnostics
from peer.lm.daemon.config import Config
from peer.lm.daemon.diagnostics import (
    Finding,
    check_bootstraps,
    check_connections,
    check_device,
    check_disk,
    check_reachability,
    check_run,
    check_swarm,
    check_wsl,
    diagnose,
)
from peer.lm.manifest import Manifest
from peer.net.base import BootstrapFailure, IncomingStream, Reachability
from peer.net.identity import Identity
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.net.obstacles import Obstacle
from peer.run.access import AccessList
from peer.run.amendment import Amendment
from peer.run.amendment_store import AmendmentStore
from peer.run.organizer import create_run
from peer.statesync.run_config import RunConfigServer
from peer.system.home import Home
from peer.system.wsl import Wsl
from tests.support import fork_server
from tests.support.process_swarm import DEADLINE_S, PEER, ProcessSwarm, run_peer
from tests.support.second_device import machines
from tests.support.small_disk import SmallDisk

PATIENT = """
from peer.lm.daemon import diagnostics
for name in ("SWARM", "BOOTSTRAP", "RUN", "CALL"):
    setattr(diagnostics, f"{name}_TIMEOUT_S", 240.0)
from peer.cli.main import main
main()
"""
"""The command, configured for a busy machine."""

RUN = Manifest.preset("gpt-nano")
ME, OTHER = (Identity(bytes([number]) * 32) for number in (1, 2))


# ------------------------------------------------------------------ this machine


def test_device_check_reports_a_missing_device() -> None:
    assert check_device("cpu").level == "ok"
    assert check_device("cpu,cuda:99").level == "error"


@pytest.mark.slow
def test_a_card_with_an_old_driver_gets_the_version_to_install(tmp_path: Path) -> None:
    machine = machines.Machine("NVIDIA GeForce RTX 3060", 12 << 30, driver="550.144.03", cuda_driver=12040)
    done = subprocess.run(
        [PEER, "doctor", "--model", "gpt-nano", "--home", tmp_path / "home", "--json"],
        env=os.environ | machines.environment(machine, tmp_path),
        capture_output=True,
        check=True,
    )
    device = json.loads(done.stdout)["findings"][0]
    assert device["level"] == "warning" and "RTX 3060" in device["detail"]
    assert "version 580" in device["detail"]


@pytest.mark.parametrize(
    ("wsl", "folder", "has_gpu", "level", "advice"),
    [
        (Wsl(1, False), "", False, "warning", "--set-version"),
        (Wsl(2, True), "", False, "warning", "driver on Windows"),
        (Wsl(2, True), "/mnt/c/Users/ann/peerloom", True, "warning", "--home"),
        (Wsl(2, True), "/mnt/data/peerloom", True, "ok", "networkingMode=mirrored"),
        (Wsl(2, False), "", True, "ok", "peer pause"),
    ],
)
def test_wsl_check_advises_on_its_settings(
    tmp_path: Path, wsl: Wsl, folder: str, has_gpu: bool, level: str, advice: str
) -> None:
    finding = check_wsl(wsl, Home(folder or tmp_path), has_gpu)
    assert finding.level == level and advice in finding.detail


def test_an_organizer_is_warned_of_the_nat_of_wsl(tmp_path: Path) -> None:
    Home(tmp_path).organizer_key.touch()
    levels = [check_wsl(Wsl(2, is_behind_nat), Home(tmp_path), True).level for is_behind_nat in (True, False)]
    assert levels == ["warning", "ok"]


@pytest.mark.parametrize(("missing_bytes", "level"), [(0, "ok"), (1, "warning")])
def test_home_check_requires_disk_space_and_creates_nothing(
    missing_bytes: int, level: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    parameters = 124_000_000
    blocks = (3 * 16 + 10 * 4) * parameters  # three full checkpoints and ten copies of the weights
    disk = os.statvfs_result((1, 1, blocks, blocks, blocks - missing_bytes, 9, 9, 9, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _: disk)
    home = Home(tmp_path / "new" / "home")
    assert check_disk(home, parameters).level == level
    assert check_disk(home, parameters, max_disk=blocks // 2).level == "ok"
    assert not home.path.parent.exists()


@pytest.mark.slow
@pytest.mark.parametrize(("model", "level"), [("gpt-125m", "ok"), ("gpt-720m", "warning")])
def test_the_disk_is_checked_for_the_requested_model(
    model: str, level: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.system.files.free_bytes", lambda _: 12 * 10**9)
    findings: list[Finding] = []
    diagnose(Config(home=tmp_path, model=model, device="cpu"), findings.append)
    assert [each.level for each in findings if each.check == "disk"] == [level]


def test_unwritable_home_is_an_error(small_disk: SmallDisk, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    assert check_disk(Home(tmp_path / "file"), 0).level == "error"
    small_disk.fill()
    assert check_disk(Home(small_disk.path / "home"), 0).level == "error"


def test_only_the_machine_is_checked_without_a_swarm(tmp_path: Path) -> None:
    def doctor(*arguments: str) -> Any:
        return CliRunner().invoke(command, [*arguments, "--home", str(tmp_path / "home")], catch_exceptions=False)

    good = doctor("--device", "cpu")
    assert good.exit_code == 0
    assert "peer doctor LINK" in good.output
    bad = doctor("--device", "cuda:99")
    assert bad.exit_code == 1
    assert bad.output.split()[:2] == ["error", "device"]
    as_json = doctor("--device", "cuda:99", "--json")
    assert as_json.exit_code == 1
    findings = json.loads(as_json.stdout)["findings"]
    assert [[each["level"], each["check"]] for each in findings] == [row.split()[:2] for row in bad.output.splitlines()]
    assert not (tmp_path / "home").exists()


# ------------------------------------------------------------------ the swarm


class Isolated(MemoryNetwork):
    """A network on which no bootstrap node responds and no other peer connects."""

    is_isolated = True
    reachability = Reachability("none", "no relay answers")


async def test_an_unreachable_dht_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(diagnostics, "BOOTSTRAP_TIMEOUT_S", 0.0)
    with pytest.raises(ConfigError, match="swarm is unreachable"):
        await check_swarm(Isolated(MemoryHub(), "ann"), Config(), print)


async def test_a_stopped_organizer_needs_no_answer_unless_it_relies_on_another_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(diagnostics, "BOOTSTRAP_TIMEOUT_S", 0.0)
    home = Home(tmp_path)
    create_run(RUN, home.path).store(home)

    async def levels(*peer_ids: str) -> list[str]:
        found: list[Finding] = []
        bootstrap = tuple(f"/ip4/127.0.0.1/tcp/1/p2p/{each}" for each in peer_ids)
        await check_swarm(Isolated(MemoryHub(), "ann"), Config(home=home.path, bootstrap=bootstrap), found.append)
        return [each.level for each in found]

    assert await levels() == await levels(Identity.load(home.path).peer_id) == ["warning"]
    with pytest.raises(ConfigError, match="swarm is unreachable"):
        await levels(OTHER.peer_id)
    home.expect_history()
    with pytest.raises(ConfigError, match="swarm is unreachable"):
        await levels()


@pytest.mark.parametrize(
    ("failures", "level"),
    [
        ([], "ok"),
        ([BootstrapFailure("first")], "ok"),
        ([BootstrapFailure("remembered", Obstacle.OTHER_KEY)], "ok"),
        ([BootstrapFailure("first"), BootstrapFailure("second")], "warning"),
        ([BootstrapFailure("first", Obstacle.OTHER_KEY)], "warning"),
    ],
)
def test_a_connected_dht_does_not_hide_failed_bootstrap_nodes(failures: list[BootstrapFailure], level: str) -> None:
    assert check_bootstraps(["first", "second"], failures).level == level


async def test_undialable_peer_gets_an_explanation() -> None:
    assert (await check_reachability(MemoryNetwork(MemoryHub(), "ann"))).level == "ok"
    found = await check_reachability(Isolated(MemoryHub(), "ann"), 7710)
    assert found.level == "warning"
    assert "no relay answers" in found.detail and "--port 7710" in found.detail


def test_run_check_requires_other_peers_and_an_invitation_if_invitation_only(tmp_path: Path) -> None:
    assert check_run(RUN, AmendmentStore(RUN), "", 3).level == "ok"
    assert check_run(RUN, AmendmentStore(RUN), "", 0).level == "warning"
    home = Home(tmp_path)
    run = create_run(RUN, home.path)
    access = AmendmentStore(run, home.amendment(run.run_id))
    key = Identity.load(home.path, home.organizer_key.name)
    access.sign(Amendment(3, AccessList(invited={ME.peer_id: "me"}, is_invitation_only=True)), key)
    levels = {peer_id: check_run(run, access, peer_id, 3).level for peer_id in (ME.peer_id, OTHER.peer_id, "")}
    assert levels == {ME.peer_id: "ok", OTHER.peer_id: "error", "": "error"}


async def test_one_connection_is_enough_and_none_is_an_error() -> None:
    hub, served = MemoryHub(), RunConfigServer(RUN)

    async def serve(stream: IncomingStream) -> None:
        if (message := await stream.receive(20.0)) is None:
            return
        await served.serve(stream, message.run_request)

    ann, ben = MemoryNetwork(hub, "ann"), MemoryNetwork(hub, "ben")
    for network in (ann, ben):
        await network.start(serve)
    assert (await check_connections(ann, ["gone:1", "ben:1"])).level == "ok"
    assert (await check_connections(ann, ["gone:1"])).level == "error"


@pytest.mark.realtime
def test_a_swarm_is_checked_before_joining_while_running_and_when_offline(swarm: ProcessSwarm, tmp_path: Path) -> None:
    swarm.join("ann")
    swarm.until(lambda: bool(swarm.events("ann", "round")))
    link, home = swarm.events("ann", "start")[0]["link"], tmp_path / "new"

    def levels(*arguments: str | Path) -> dict[str, str]:
        patient = [sys.executable, "-c", PATIENT, "doctor", "--device", "cpu", *arguments]
        done = fork_server.run(patient, DEADLINE_S)
        assert done.returncode == 0, done.stdout + done.stderr
        return {line.split()[1]: line.split()[0] for line in done.stdout.splitlines()}

    good = levels(link, "--home", home)
    assert {good[check] for check in ("DHT", "clock", "run", "connections")} == {"ok"}
    assert not home.exists()
    beside = levels("--home", swarm.folder / "ann")
    assert beside["DHT"] == "ok"
    assert "reachability" not in beside
    assert swarm.processes["ann"].poll() is None
    for name in ("ann", "bootstrap"):
        swarm.kill(name)
    assert "the swarm is unreachable" in run_peer("doctor", link, "--home", home, status=1).stdout
