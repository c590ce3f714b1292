"""Diagnostic checks of this machine, its network and the swarm, used by `peer doctor`.

The checks are read-only. They do not write to the home directory, publish DHT records or download the training state.
"""

import asyncio
import os
import re
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

import torch

from peer.errors import ConfigError, PeerError
from peer.lm.daemon.config import Config
from peer.lm.daemon.gpu_wait import USE_CPU, needs_gpu
from peer.lm.daemon.run_data import complete_run
from peer.lm.daemon.startup import requested_run
from peer.lm.device import choose_backend, explain_disabled_gpus, find_gpu_problem, unused_gpu_warning
from peer.lm.manifest import NOT_A_LANGUAGE_MODEL, Manifest, load_run
from peer.lm.models import configs
from peer.lm.training.gpu_memory import DESKTOP_BYTES
from peer.lm.training.host_memory import count_trained_parameters, missing_gpu_bytes, training_need
from peer.membership.member_list import MemberList
from peer.monitoring.status import known_bootstraps, read_status
from peer.net.addresses import is_loopback, split_relay
from peer.net.base import BootstrapFailure, Network, describe_isolation
from peer.net.client import ClientOptions, client_session
from peer.net.dht_time import clock_warning
from peer.net.identity import Identity
from peer.net.join_link import JoinLink
from peer.net.link_scope import Scope, describe_scope, scope_of
from peer.replica.checkpoints.retention import default_budget
from peer.run.amendment_store import AmendmentStore
from peer.run.definition import Run
from peer.run.organizer import own_peer_id
from peer.statesync.run_config import fetch_run_config
from peer.system import files
from peer.system.home import Home
from peer.system.torch_builds import find_gpus
from peer.system.units import counted, size
from peer.system.wsl import MIRRORED_ADVICE, Wsl, detect_wsl

WEIGHTS_BYTES, OPTIMIZER_BYTES = 4, 12
"""Bytes per parameter in a checkpoint, for the weights and the optimizer state (the anchor and AdamW's moments)."""

SWARM_TIMEOUT_S = 50.0
BOOTSTRAP_TIMEOUT_S, RUN_TIMEOUT_S, CALL_TIMEOUT_S, REACHABILITY_TIMEOUT_S = 5.0, 8.0, 8.0, 10.0
POLL_S = 0.2

PROBED_PEERS = 4
SUGGESTED_PORT = 7700


@dataclass(frozen=True)
class Finding:
    """Result of one check.

    Attributes:
        level: "ok", "warning" (degraded) or "error" (the peer cannot participate in training).
        detail: Description of the result, including a suggested fix if a problem was found.
    """

    check: str
    level: Literal["ok", "warning", "error"]
    detail: str


def diagnose(config: Config, report: Callable[[Finding], None]) -> None:
    """Run all checks, and report each finding as soon as it is available."""
    home = Home(config.home)
    report(check_device(config.device, needs_gpu(config)))
    if (wsl := detect_wsl()) is not None:
        report(check_wsl(wsl, home, has_gpu=bool(find_gpus()) or torch.cuda.is_available()))
    parameters = read_status(home).parameters if os.path.exists(home.events) else 0
    # The run of a link is checked once it has been downloaded.
    if config.link is None and (config.run or config.model) and not home.is_library:
        with suppress(ConfigError):  # An unusable device or run is reported by the other checks.
            run = requested_run(config)
            parameters = parameters or count_trained_parameters(run)
            report(check_memory(run, config))
    report(check_disk(home, parameters, config.max_disk))
    if not (bootstraps := known_bootstraps(home, config.bootstrap)):
        report(Finding("swarm", "warning", "skipped (no known peers); run peer doctor LINK, or pass --bootstrap"))
        return
    identity = config.link.identity if config.link else None
    if identity is None and home.identity_key.exists():  # Relays may refuse a temporary identity.
        identity = Identity.load(home.path)
    options = ClientOptions(bootstraps, identity=identity, listen=config.listen, port_mapping=config.port_mapping)
    options = replace(options, secret=_find_secret(config), may_be_offline=True)  # `check_swarm` reports it.
    if not home.is_running:  # The configured port is available only if the daemon is not running.
        options = replace(options, port=config.port, announce=config.announce, ports_of=home.path)
    try:
        client_session(options, lambda network: asyncio.wait_for(check_swarm(network, config, report), SWARM_TIMEOUT_S))
    except PeerError as error:
        report(Finding("swarm", "error", str(error)))
    except TimeoutError:
        report(Finding("swarm", "warning", "the remaining checks timed out; try again when the machine is less busy"))


def _find_secret(config: Config) -> str:
    """Return the secret with which the members of the run serve as relays for the check, if there is a run."""
    if config.link is not None:
        return config.link.secret
    with suppress(PeerError):
        return load_run(config.run).secret if config.run else ""
    return ""


def check_device(name: str, requires_gpu: bool = False) -> Finding:
    """Check that torch can use the requested device.

    A warning is reported if "auto" selects the CPU although a GPU is installed, or if a missing compiler costs speed.
    """
    if requires_gpu and (problem := explain_disabled_gpus() or find_gpu_problem()):
        return Finding("device", "error", f"this home has trained on a GPU, but now: {problem}. {USE_CPU}")
    try:
        backends = [choose_backend(each) for each in name.split(",")]
    except ConfigError as error:
        return Finding("device", "error", str(error))
    if warning := unused_gpu_warning(name, backends[0].device):
        return Finding("device", "warning", warning)
    detail = f"{', '.join(map(str, backends))}, torch {torch.__version__}"
    if slowdown := backends[0].slowdown:
        return Finding("device", "warning", f"{detail}; {slowdown}")
    return Finding("device", "ok", detail)


def check_wsl(wsl: Wsl, home: Home, has_gpu: bool) -> Finding:
    """Check the settings of the Windows Subsystem for Linux."""
    if wsl.version == 1:
        return Finding("WSL", "warning", "WSL1 cannot use a GPU; in PowerShell, run: wsl --set-version DISTRIBUTION 2")
    problems = []
    if not has_gpu:
        problems.append("no GPU is visible; install its newest driver on Windows, not in Linux, and run wsl --update")
    if re.match(r"/mnt/[a-z]/", f"{home.path.resolve()}/"):
        problems.append(f"'{home.path}' is on a Windows drive, which is slow; choose a folder in ~ with --home")
    if wsl.is_behind_nat and home.organizer_key.exists():
        problems.append(f"other machines cannot connect to WSL2; unless your run has a public node, {MIRRORED_ADVICE}")
    if problems:
        return Finding("WSL", "warning", ". Also, ".join(problems))
    network = f"behind NAT, which suffices to join a run. To start one without a public node, {MIRRORED_ADVICE}"
    return Finding(
        "WSL",
        "ok",
        "games on Windows are not noticed, so run peer pause first. "
        f"WSL2 is {network if wsl.is_behind_nat else 'on the same network as Windows'}",
    )


def check_memory(run: Manifest, config: Config) -> Finding:
    """Check that this machine has enough CPU and GPU memory to train a run.

    Raises:
        ConfigError: If the device is unusable or the model cannot be built.
    """
    devices = config.device.split(",")
    backend = choose_backend(devices[0], config.dtype)
    gpu_bytes = None
    if backend.device.type == "cuda":  # The free memory would be misleading while a peer or a game is running.
        gpu_bytes = torch.cuda.get_device_properties(backend.device).total_memory - DESKTOP_BYTES
    need = training_need(run, backend, len(devices), gpu_bytes)
    try:
        warning = need.check()
    except ConfigError as error:
        return Finding("memory", "error", str(error))
    if gpu_bytes is not None and (missing := missing_gpu_bytes(run, backend, gpu_bytes)):
        advice = "use a larger GPU, or join a run with a smaller model"
        return Finding("memory", "warning", f"{run.model} needs about {size(missing)} more GPU memory; {advice}")
    if warning and not Home(config.home).is_running:  # A running peer has already taken its memory.
        return Finding("memory", "warning", warning)
    return Finding("memory", "ok", str(need))


def check_disk(home: Home, parameters: int, max_disk: int | None = None) -> Finding:
    """Check that the home directory is writable and has enough free space for a model with this many parameters.

    The required space is the disk budget plus the size of one checkpoint that is being written.
    """
    path = home.path.absolute()
    folder = next(each for each in (path, *path.parents) if os.path.exists(each))
    if not folder.is_dir():
        return Finding("disk", "error", f"'{folder}' is not a folder; choose another path with --home")
    if error := files.disk_error(folder):
        return Finding("disk", "error", f"{error}, or choose another folder with --home")
    saved_bytes = sum(each.stat().st_size for each in home.checkpoints.glob("*/*"))
    weights, optimizer = WEIGHTS_BYTES * parameters, OPTIMIZER_BYTES * parameters
    # The latest, the best and the most recently replaced checkpoints are always kept.
    always_kept = 3 * weights + optimizer
    budget = max(always_kept, max_disk or default_budget(weights, optimizer))
    free, needed = files.free_bytes(folder), budget + weights + optimizer - saved_bytes
    if free is None or free >= needed:
        return Finding("disk", "ok", f"'{path}' is writable" if free is None else f"{size(free)} free for '{path}'")
    model = f"checkpoints of a model with {parameters / 1e6:.0f} M parameters need {size(needed)}"
    advice = "free some space, pass a lower --max-disk to peer join, or use a folder on another disk with --home"
    return Finding("disk", "warning", f"only {size(free)} free for '{path}', but {model}; {advice}")


async def check_swarm(network: Network, config: Config, report: Callable[[Finding], None]) -> None:
    """Check the DHT, the clock, the run and the connections to other peers.

    Raises:
        PeerError: If a failure prevents the remaining checks from running.
    """
    home = Home(config.home)
    await _wait_while(lambda: network.is_isolated, BOOTSTRAP_TIMEOUT_S)
    if network.is_isolated and _is_stopped_first_peer(home, config):
        detail = f"skipped (the run was started here, and none of its peers answers); {home.start_advice}"
        report(Finding("swarm", "warning", detail))
        return
    if network.is_isolated:
        raise ConfigError(f"the swarm is unreachable: {describe_isolation(network)}")
    report(check_bootstraps(config.bootstrap, network.bootstrap_failures))
    if home.organizer_key.exists() and home.is_running and (link := read_status(home).link):
        report(check_link(JoinLink.parse(link)))
    warning = clock_warning(time.time(), network.now())
    report(Finding("clock", "warning" if warning else "ok", warning or "in sync with the swarm"))
    if not home.is_running:  # The reachability of a running peer is reported by `peer status` instead.
        report(await check_reachability(network, config.port, config.listen))

    run = (await _find_run(network, config)).with_secret_of(config.link)
    own_id = network.peer_id if config.link and config.link.invitation else own_peer_id(home)
    amendments = AmendmentStore(run)
    await amendments.refresh(network, thorough=True)
    known = MemberList(network, run, amendments)
    await known.check_versions(has_checkpoint=any(home.checkpoints.glob("*/*")))
    members = [member for member in known.live if member.peer_id != own_id]
    report(check_run(run, amendments, own_id, known.count - len(known.live) + len(members)))
    if addresses := [address for member in members[:PROBED_PEERS] for address in member.addresses]:
        report(await check_connections(network, addresses))
    if config.link is not None:
        with suppress(ConfigError):  # The run may belong to a program that uses peerloom as a library.
            manifest = await asyncio.to_thread(_as_manifest, run)
            report(await asyncio.to_thread(check_memory, manifest, config))
            disk = check_disk(home, await asyncio.to_thread(count_trained_parameters, manifest), config.max_disk)
            if disk.level == "warning" and not os.path.exists(home.events):  # Otherwise, it has been reported.
                report(disk)


def _is_stopped_first_peer(home: Home, config: Config) -> bool:
    """Return whether the home's peer is stopped, has started its run, and needs no other node to resume it."""
    if home.is_running or not home.manifest.exists() or home.joined.exists():
        return False
    return all(each.endswith(f"/p2p/{own_peer_id(home)}") for each in config.bootstrap)


def _as_manifest(run: Run) -> Manifest:
    """Return the parts of a downloaded run that determine its memory. Its tokenizer is not downloaded.

    Raises:
        ConfigError: If the run does not train a language model.
    """
    if isinstance(run, Manifest):
        return run
    if not isinstance(model := run.task.get("config"), dict):
        raise ConfigError(NOT_A_LANGUAGE_MODEL)
    table = {key: run.task[key] for key in ("data", "inner", "lora") if key in run.task}
    return replace(Manifest.of(table | {"model": configs.preset_text(model)}), exchange=run.exchange)


def check_bootstraps(configured: Sequence[str], failures: Sequence[BootstrapFailure]) -> Finding:
    """Check the configured bootstrap nodes, given that some DHT node is connected.

    The connected node may be one that was remembered from an earlier session, or this machine's own peer.
    """
    failed = [each for each in failures if each.address in configured]
    problems = [each for each in failed if each.has_other_key]
    if not problems and {each.address for each in failed} == set(configured):
        problems = failed
    if problems:
        return Finding("DHT", "warning", " ".join(each.detail for each in problems))
    return Finding("DHT", "ok", "connected")


def check_link(link: JoinLink) -> Finding:
    """Check from where an organizer's join link can be used."""
    is_local = max(map(scope_of, link.bootstraps)) <= Scope.LOCAL_NETWORK
    return Finding("link", "warning" if is_local else "ok", f"the join link {describe_scope(link.bootstraps)}")


async def _find_run(network: Network, config: Config) -> Run:
    """Return the run that `peer join` would participate in.

    Raises:
        PeerError: If the run cannot be loaded or downloaded.
    """
    if config.run and config.link is None and Home(config.home).is_library:
        return Run.load(config.run)
    run = complete_run(config, requested_run(config)) if config.run or config.model else None
    if run is not None and (config.link is None or config.link.run_id == run.run_id):
        return run
    assert config.link is not None  # If no link is given, the default model is used and the function returns above.
    with tempfile.TemporaryDirectory(prefix="peer-doctor-") as folder:
        return await fetch_run_config(network, config.link, Run, Path(folder), RUN_TIMEOUT_S)


def check_run(run: Run, amendments: AmendmentStore, own_id: str, others: int) -> Finding:
    """Check that this peer may join the run, and that the run has other peers.

    Args:
        run: The run to check.
        amendments: The run's amendments, which list the invited and blocked peers.
        own_id: The id of this peer, or an empty string if it has no key yet.
        others: Number of other peers in the run.
    """
    name = f"{run.name} {run.run_id}"
    if (refusal := amendments.check(own_id)) is not None:
        return Finding("run", "error", refusal.detail)
    if not others:
        return Finding("run", "warning", f"no other peer is training {name}, so this peer would train alone")
    return Finding("run", "ok", f"{name}, {counted(others, 'other peer')}")


async def check_connections(network: Network, addresses: Sequence[str]) -> Finding:
    """Check that at least one of the given peer addresses accepts a connection."""

    async def is_forwarded(address: str) -> bool:
        stream = await network.dial(address, CALL_TIMEOUT_S)
        await stream.close()
        return stream.is_relayed and split_relay(address)[1] is None

    results = await asyncio.gather(*map(is_forwarded, addresses), return_exceptions=True)
    if not (reached := [each for each in results if isinstance(each, bool)]):
        advice = "this machine reaches the DHT, so ask the organizer whether these peers and the relay are running"
        return Finding("connections", "error", f"no peer is reachable ({results[0]}); {advice}")
    detail = f"reached {len(reached)} of {len(addresses)} addresses of other peers"
    if any(reached):
        detail += (
            f", but {sum(reached)} only through a relay. The relay can dial them, so the obstacle is on this side. "
            "Training works; for direct connections, allow outbound TCP to all ports, over IPv4 and IPv6"
        )
    return Finding("connections", "warning" if any(reached) else "ok", detail)


async def check_reachability(network: Network, port: int = 0, listen: str | None = None) -> Finding:
    """Check whether and how other peers can connect to this machine.

    Args:
        network: The network connection to check.
        port: The configured port, or 0 if no port is configured.
        listen: The configured address, or None for all interfaces.
    """
    await _wait_while(lambda: network.reachability.route == "unknown", REACHABILITY_TIMEOUT_S)
    await _wait_while(lambda: not network.reachability.is_final, REACHABILITY_TIMEOUT_S)
    found, port = network.reachability, port or SUGGESTED_PORT
    if found.route in ("direct", "mapped"):
        return Finding("reachability", "ok", found.detail)
    if found.route != "unknown" and listen and is_loopback(listen):  # The detail has the advice.
        return Finding("reachability", "warning", found.detail)
    advice = f"open port {port} in the router and the firewall, and join with --port {port}"
    if found.route == "unknown":
        advice = "try again when other peers are online"
    return Finding("reachability", "warning", f"{found.detail}; {advice}")


async def _wait_while(condition: Callable[[], bool], timeout_s: float) -> None:
    for _ in range(round(timeout_s / POLL_S)):
        if not condition():
            return
        await asyncio.sleep(POLL_S)
