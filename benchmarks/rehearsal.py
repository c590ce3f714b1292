#!/usr/bin/env python3
"""Rehearse a run of thirty homes behind routers and one public node, from the invitations to the final model.

Real daemons train a tiny model in network namespaces, behind real NATs, on emulated connections. Their steps are padded
by sleeping, as if each had its own GPU. Requires Linux and root. Exits with 1 unless all peers end on one model that is
better than that of the fastest peer alone, or if there is an alarm other than the wait for the rollback.

With --full-size, four daemons hold the tensors of gpt-125m instead, on connections that are not scaled down. Their
steps are replaced by a cheap stand-in. Exits with 1 unless they end on one model.
"""

import os
import random
import re
import sys
import time
from argparse import ArgumentParser, Namespace
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import psutil
import torch

from benchmarks.harness import ROOT, BenchmarkError, Report, log, run_benchmark, unix_s
from peer.events import EventRecord
from peer.lm.data.sampler import heldout_batches
from peer.lm.data.token_files import load_corpus
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm
from peer.lm.training.evaluation import HeldOutComparison
from peer.net.dht_transport import DSCP
from peer.replica.checkpoints import checkpoint
from peer.system import event_log, toml
from peer.system.home import Home
from tests.support.process_swarm import PEER, Processes
from tests.wan import Line, Lines, Wan
from tests.wan.nat_topology import Nat, Node, missing_requirement, put_behind

RECIPE = ROOT / "benchmarks" / "grids" / "rehearsal.toml"
STAND_IN = ROOT / "tests" / "support" / "stand_in_daemon.py"
PUBLIC, ORGANIZER = "public", "organizer"

STEPS_S = (1.0, 2.0, 2.0, 4.0)
UPLINKS_MBIT = (3.0, 0.6, 0.6, 0.3, 0.3)
LATENCIES_MS = (5, 15, 30, 60)
NATS: tuple[Nat, ...] = ("port-restricted", "port-restricted", "port-restricted", "symmetric")
"""The values from which each home draws. The uplinks are scaled down with the model, so the DHT does not use them."""

QUEUE_PACKETS, MIN_QUEUE_MS = 16, 60.0
END_TIMEOUT_S, FULL_SIZE_END_TIMEOUT_S = 300.0, 900.0

MAX_DISTANCE = 0.05
"""Limit on the distance of a final model from their mean, relative to the distance trained."""


@dataclass(frozen=True)
class Household:
    """A machine, its router and its connection."""

    step_s: float
    up_mbit: float
    latency_ms: float
    nat: Nat

    @property
    def line(self) -> Line:
        """The emulated connection."""
        queue_ms = max(MIN_QUEUE_MS, QUEUE_PACKETS * 12 / self.up_mbit)
        return Line(self.up_mbit, 5 * self.up_mbit, self.latency_ms, queue_ms=queue_ms, unshaped_dscp=DSCP)


FULL_SIZE_HOMES = {
    ORGANIZER: Household(0.0, 30, 10, "port-restricted"),
    "ben": Household(0.0, 10, 30, "port-restricted"),
    "cat": Household(0.0, 12, 20, "symmetric"),
    "dan": Household(0.0, 15, 60, "port-restricted"),
}
"""For gpt-125m, a slice costs each side 19 Mbit and both together one CPU second, so four homes fill two cores."""


class Rehearsal(Processes):
    """The commands that the organizer and the members run, each on its own machine."""

    def __init__(self, folder: Path, homes: dict[str, Household], hosts: dict[str, str], address: str) -> None:
        super().__init__(folder)
        self.homes = homes
        self.members = [name for name in homes if name != ORGANIZER]
        self.daemon: list[str | Path] = [PEER]
        self.launched_s: dict[str, float] = {}
        self.command_s: dict[str, float] = {}
        self._hosts = hosts
        self._address = address
        self._links: dict[str, str] = {}

    def network(self, name: str) -> str:
        """Return the namespace of a daemon, or of a command that is named "HOME.COMMAND"."""
        return self._hosts[name.partition(".")[0]]

    def peer(self, name: str, *words: str) -> str:
        """Run a command in a home, and return its output."""
        label = f"{name}.{'-'.join(words[:2])}"
        began_s = time.time()
        command = self.start(label, *words, "--home", self.folder / name)
        _prioritize(command.pid)
        if command.wait(END_TIMEOUT_S):
            raise BenchmarkError(f"peer {' '.join(words)} failed: {self.log(label)}")
        self.command_s[" ".join(words[:2])] = time.time() - began_s
        return self.log(label)

    def join(self, name: str, *words: str) -> None:
        """Start a daemon. A member uses its invitation until it has joined once."""
        is_invited = name in self._links and not self.events(name, "start")
        self.launched_s.setdefault(name, time.time())
        self.step_s = self.homes[name].step_s
        self.command = self.daemon
        link = [self._links[name]] if is_invited else []
        self.start(name, "join", *link, *words, "--home", self.folder / name)
        self.command = [PEER]

    def open_run(self, has_auxiliary: bool) -> None:
        """Start the public node and the organizer's peer, and invite the members."""
        options = ["--run", str(self.folder / "run.toml"), "--invitation-only"]
        if not has_auxiliary:
            self.start(PUBLIC, "bootstrap", "--home", self.folder / PUBLIC)
            self.until(lambda: "--bootstrap" in self.log(PUBLIC))
            options += ["--bootstrap", re.findall(r"--bootstrap (\S+)", self.log(PUBLIC))[0]]
        self.join(ORGANIZER, *options)
        self.until(lambda: "peer run invite" in self.log(ORGANIZER))
        if has_auxiliary:
            link = re.findall(r"peerloom:\w+", self.peer(ORGANIZER, "run", "appoint", self._address))[0]
            self.start(PUBLIC, "auxiliary", link, "--home", self.folder / PUBLIC)
            self.until(lambda: "joined run" in self.log(PUBLIC))
        _prioritize(self.processes[PUBLIC].pid)
        output = self.peer(ORGANIZER, "run", "invite", *self.members)
        self._links = dict(re.findall(r"^(\S+)\tpeer join (\S+)", output, re.MULTILINE))

    def play(self, seconds: float, round_s: float) -> None:
        """Go through the life of the run, and wait until every peer has exited."""
        third = random.Random(0).sample(self.members, len(self.homes) // 3)
        killed, paused = third[::2], third[1::2]
        steps: list[tuple[float, str, Callable[[], object]]] = [
            *((0.3 * n / len(self.members), "", partial(self.join, name)) for n, name in enumerate(self.members)),
            *((0.38, f"{name} is killed", partial(self.kill, name)) for name in killed),
            *((0.38, f"{name} pauses", Home(self.folder / name).pause) for name in paused),
            (0.34, "the organizer goes offline", partial(self.stop, ORGANIZER)),
            *((0.48, f"{name} resumes", Home(self.folder / name).resume) for name in paused),
            *((0.48 + 0.01 * n, f"{name} returns", partial(self.join, name)) for n, name in enumerate(killed)),
            (0.44, "the organizer returns", partial(self.join, ORGANIZER)),
            (0.62, "the organizer rolls back", partial(self.peer, ORGANIZER, "run", "rollback", "latest")),
            (0.7, "the organizer ends the run", partial(self._finish_in, round(0.3 * seconds / round_s))),
        ]
        began_s = time.time()
        for share, what, act in sorted(steps, key=lambda step: step[0]):
            self.until(partial(lambda due_s: time.time() >= due_s, began_s + share * seconds))
            if what:
                log(f"{time.time() - began_s:4.0f} s: {what}")
            act()
        self.wait_for_exits(began_s + seconds + END_TIMEOUT_S)

    def wait_for_exits(self, deadline_s: float) -> None:
        """Wait until the daemons of all homes have exited, or until a Unix time."""
        while any(self.processes[name].poll() is None for name in self.homes) and time.time() < deadline_s:
            time.sleep(1)

    def find_failures(self) -> list[str]:
        """Return a line for each home whose daemon has not exited with success."""
        statuses = {name: self.processes[name].poll() for name in self.homes}
        running = [f"{name} has not ended in time" for name, status in statuses.items() if status is None]
        return running + [f"{name} has exited with the status {status}" for name, status in statuses.items() if status]

    def list_failed_exchanges(self, name: str) -> list[str]:
        """Return the reason for each failed exchange of a home."""
        return [each["detail"] for each in self.events(name, "skip") if each["exchange_id"]]

    def list_alarms(self) -> list[str]:
        """Return a line for each alarm that a peer has raised, except the one with which it follows a rollback."""
        alarms = [(name, each) for name in (*self.homes, PUBLIC) for each in self.events(name, "alarm") if each["on"]]
        alarms = [(name, each) for name, each in alarms if each["what"] != "awaiting-rollback"]
        return [f"{each['time'][11:19]} {name}: {each['detail']}" for name, each in alarms]

    def _finish_in(self, rounds: int) -> None:
        self.peer(ORGANIZER, "run", "amend", "--finish-in", str(rounds))


def _prioritize(pid: int) -> None:
    """Run a process before the homes' daemons, which would not compete with it if they had machines of their own."""
    with suppress(psutil.NoSuchProcess, ProcessLookupError):
        for process in (parent := psutil.Process(pid), *parent.children()):
            for thread in process.threads():
                os.setpriority(os.PRIO_PROCESS, thread.id, os.getpriority(os.PRIO_PROCESS, 0) - 10)


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--peers", type=int, default=30, help="number of homes (default: 30, or 4 at full size)")
    parser.add_argument("--minutes", type=float, help="length of the run (default: 15, or 8 at full size)")
    parser.add_argument(
        "--full-size",
        nargs="?",
        const="gpt-125m",
        metavar="PRESET",
        help="use four homes and the tensors of a preset (default: gpt-125m)",
    )
    parser.add_argument("--auxiliary", action="store_true", help="make the public node an auxiliary peer")
    run_benchmark(
        parser, lambda options, folder: (measure_full_size if options.full_size else measure)(options, folder)
    )


@contextmanager
def connect_homes(folder: Path, homes: dict[str, Household], run: Manifest) -> Iterator[Rehearsal]:
    """Write the manifest, and put each home behind its router. All processes are killed on exit."""
    if missing := missing_requirement():
        raise BenchmarkError(missing)
    # A daemon without a GPU lowers the priority of its training, which would then get no time on this machine.
    os.environ.update(PYTHONPATH=f"{ROOT / 'tests' / 'support' / 'same_priority'}:{ROOT}", OMP_NUM_THREADS="1")
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "run.toml").write_text(run.to_toml())
    lines = Lines((Line(latency_ms=5), *(each.line for each in homes.values())), first_address="203.0.113.1")
    with ExitStack() as stack:
        wan = stack.enter_context(Wan(lines))
        hosts = {PUBLIC: wan.namespace(0)}
        for number, (name, home) in enumerate(homes.items(), 1):
            router, host = (stack.enter_context(closing(each)) for each in (Node(wan.namespace(number)), Node()))
            put_behind(router, host, home.nat)
            hosts[name] = host.path
        hosts["alone"] = hosts[ORGANIZER]
        yield stack.enter_context(closing(Rehearsal(folder, homes, hosts, wan.address(0))))


def measure(options: Namespace, folder: Path) -> Report:
    """Play the run, train the fastest machine alone for as long, and compare their results."""
    seconds = 60 * (options.minutes or 15)
    table = toml.parse(toml.read(RECIPE))
    config = table.pop("config")
    # The organizer plans a run of twice the length, and ends it early.
    run = Manifest.of(table | {"rounds": round(2 * seconds / table["round_seconds"])}, config=config)
    homes = draw_homes(options.peers)
    with connect_homes(folder, homes, replace(run, model="qwen3")) as rehearsal:
        rehearsal.open_run(options.auxiliary)
        rehearsal.play(seconds, table["round_seconds"])
        failures = rehearsal.find_failures()
        alarms = rehearsal.list_alarms()
        events = {name: list(event_log.read(folder / name / "events.jsonl")) for name in homes}
        trained_s = max(unix_s(of_kind(events[name], "round")[-1]) for name in homes)
        trained_s -= unix_s(of_kind(events[ORGANIZER], "start")[0])
        log("the fastest machine trains alone")
        rounds = round(trained_s / table["round_seconds"])
        alone = {key: value for key, value in table.items() if key != "round_seconds"}
        alone |= {"rounds": rounds, "inner_steps": round(table["round_seconds"] / min(STEPS_S))}
        alone["schedule"] = table["schedule"] | {"decay_rounds": 0.7 * rounds}
        (folder / "alone.toml").write_text(replace(Manifest.of(alone, config=config), model="qwen3").to_toml())
        rehearsal.step_s = 0.0
        rehearsal.peer("alone", "join", "--run", str(folder / "alone.toml"))
    losses = measure_losses(run, [folder / name for name in (*homes, "alone")])
    distance = measure_distance(run, [folder / name for name in homes])
    rows = {
        "duration of training": f"{trained_s:.0f} s",
        "validation loss of the worst peer": f"{max(losses[:-1]):.3f}",
        "validation loss of the fastest machine alone": f"{losses[-1]:.3f}",
        "largest distance from the mean model": f"{distance:.1%} of the distance trained",
        **summarize(rehearsal, events),
        "alarms": str(len(alarms)),
    }
    failures += [] if distance < MAX_DISTANCE else ["the peers have not ended on one model"]
    failures += [] if max(losses[:-1]) < losses[-1] else ["the fastest machine alone is better"]
    failures += ["there were alarms"] if alarms else []
    parameters = of_kind(events[ORGANIZER], "start")[0]["parameters"]
    node = "an auxiliary peer" if options.auxiliary else "a bootstrap node"
    return Report(
        f"{options.peers} homes behind routers and {node}; {parameters:,} parameters",
        {"measurement": ("what", ""), "result": ("result", "")},
        [{"what": what, "result": result} for what, result in rows.items()],
        alarms,
        failures,
    )


def draw_homes(count: int) -> dict[str, Household]:
    """Return the homes by name, with each value in the proportions of its list. The organizer has the first of each."""
    draw = random.Random(0)

    def spread(values: tuple[Any, ...]) -> list[Any]:
        return [values[0], *draw.sample([values[n % len(values)] for n in range(1, count)], count - 1)]

    names = [ORGANIZER, *(f"member{number:02}" for number in range(1, count))]
    return dict(
        zip(names, map(Household, *map(spread, (STEPS_S, UPLINKS_MBIT, LATENCIES_MS, NATS)), strict=True), strict=True)
    )


def of_kind(events: list[EventRecord], kind: str) -> list[EventRecord]:
    """Return the events of one kind, oldest first."""
    return [each for each in events if each["event"] == kind]


def measure_losses(run: Manifest, homes: list[Path]) -> list[float]:
    """Return the loss of each home's last checkpoint."""
    model = causal_lm.build_model(run.config, run.seed)
    initial = {name: each.detach().clone() for name, each in causal_lm.trained_parameters(model).items()}
    heldout = load_corpus(None, run.load_tokenizer(), None).heldout
    batches = list(heldout_batches(heldout, run.data.sequence_length, 64, 512))
    comparison = HeldOutComparison(model, batches, torch.device("cpu"))
    saved = [checkpoint.load(home, Manifest.load(home / "run.toml").run_id) for home in homes]
    return [comparison.add(each.state.weights if each else initial) for each in saved]


def summarize(rehearsal: Rehearsal, events: dict[str, list[EventRecord]]) -> dict[str, str]:
    """Return what the logs of the homes say about joining, routes and bandwidth."""
    waits = [unix_s(of_kind(events[name], "start")[0]) - rehearsal.launched_s[name] for name in rehearsal.members]
    everything = [each for log_ in events.values() for each in log_]
    routes = Counter(each["is_relayed"] for each in of_kind(everything, "exchange") if each["role"] == "initiator")
    failed = {each["exchange_id"] for each in of_kind(everything, "skip") if each["outcome"] == "failed"} - {None}
    total = routes.total() + len(failed)
    rounds = [each for each in of_kind(everything, "round") if each["peers"]]
    sent_bits, allowed_bits = (
        sum(each[key] * each["seconds"] for each in rounds) for key in ("sent_bits_per_s", "allowance_bits_per_s")
    )
    slices = [sum(each["slices"] for each in of_kind(log_, "exchange")) for log_ in events.values()]
    commands = {name: seconds for name, seconds in rehearsal.command_s.items() if name.startswith("run")}
    return {
        "time to the first step": f"{median(waits):.0f} s, and at most {max(waits):.0f} s",
        "exchanges": f"{total:,}: {routes[False] / total:.0%} direct, {routes[True] / total:.0%} relayed, "
        f"{len(failed) / total:.0%} failed",
        "sweeps per peer": f"{median(slices) / 16:.0f}, and at least {min(slices) / 16:.0f}",
        "share of the allowed upload used": f"{sent_bits / allowed_bits:.0%}",
        "the organizer's commands": ", ".join(f"{name[4:]} {seconds:.1f} s" for name, seconds in commands.items()),
    }


def measure_full_size(options: Namespace, folder: Path) -> Report:
    """Play a run without faults, in which the members join at once and download the organizer's model."""
    seconds = 60 * (options.minutes or 8)
    run = Manifest.preset(options.full_size)
    rounds = max(4, round(seconds / (run.round_seconds or seconds)))
    run = replace(
        run,
        rounds=rounds,
        round_seconds=seconds / rounds,
        inner_steps=None,
        data=replace(run.data, corpus=("moby-dick",)),
        schedule=replace(run.schedule, warmup_rounds=0.1, decay_rounds=0.7 * rounds),
    )
    with connect_homes(folder, dict([*FULL_SIZE_HOMES.items()][: options.peers]), run) as rehearsal:
        rehearsal.daemon = [sys.executable, "-P", STAND_IN]
        rehearsal.open_run(options.auxiliary)
        rehearsal.until(lambda: rehearsal.events(ORGANIZER, "start"))
        psutil.cpu_percent()
        for name in rehearsal.members:
            rehearsal.join(name)
        log(f"the members are joining; their logs are in {folder}")
        rehearsal.wait_for_exits(time.time() + seconds + FULL_SIZE_END_TIMEOUT_S)
        cpu_percent = psutil.cpu_percent()
        failures = rehearsal.find_failures()
    rows = [summarize_home(rehearsal, name) for name in rehearsal.homes]
    notes = [f"CPU load of this machine: {cpu_percent:.0f}%"]
    if not failures:
        distance = measure_distance(run, [folder / name for name in rehearsal.homes])
        failures += [] if distance < MAX_DISTANCE else ["the peers have not ended on one model"]
        ends, exits = ([row[key] for row in rows if key in row] for key in ("last_round_s", "exit_s"))
        notes += [
            f"largest distance from the mean model: {distance:.2%} of the distance trained",
            f"the last rounds ended within {max(ends) - min(ends):.0f} s",
            f"the peers exited within {max(exits) - min(exits):.0f} s",
            f"final averaging, from the last round of all to the last exit: {max(exits) - max(ends):.0f} s",
        ]
    reasons = Counter(each for name in rehearsal.homes for each in rehearsal.list_failed_exchanges(name))
    notes += [f"{count} failed: {detail}" for detail, count in reasons.most_common()]
    columns = {
        "home": ("home", ""),
        "NAT": ("nat", ""),
        "uplink Mbit/s": ("up_mbit", "g"),
        "allowance": ("allowance_mbit", ".1f"),
        "used": ("used", ".0%"),
        "exchanges": ("exchanges", ""),
        "failed": ("failed", ""),
        "first step s": ("first_step_s", ".0f"),
        "last round s": ("last_round_s", ".0f"),
        "exit s": ("exit_s", ".0f"),
    }
    title = f"{len(rows)} homes behind routers; {rehearsal.events(ORGANIZER, 'start')[0]['parameters']:,} parameters"
    return Report(title, columns, rows, notes + (rehearsal.list_alarms() or ["no alarms"]), failures)


def summarize_home(rehearsal: Rehearsal, name: str) -> dict[str, Any]:
    """Return a home's row. Times count from the organizer's first step, and rates from the home's first exchange."""
    home = rehearsal.homes[name]
    exchanges = rehearsal.events(name, "exchange")
    row: dict[str, Any] = {"home": name, "nat": home.nat, "up_mbit": home.up_mbit, "exchanges": len(exchanges)}
    row["failed"] = len(rehearsal.list_failed_exchanges(name))
    began_s = unix_s(rehearsal.events(ORGANIZER, "start")[0])
    for key, kind, index in (("first_step_s", "start", 0), ("last_round_s", "round", -1), ("exit_s", "stop", -1)):
        if found := rehearsal.events(name, kind):
            row[key] = unix_s(found[index]) - began_s
    if len(exchanges) > 1:
        sent_mbit = 8e-6 * sum(each["bytes_sent"] for each in exchanges[1:])
        allowed_mbit = 1e-6 * sum(a["allowance_bits_per_s"] * (unix_s(b) - unix_s(a)) for a, b in pairwise(exchanges))
        row["allowance_mbit"] = allowed_mbit / (unix_s(exchanges[-1]) - unix_s(exchanges[0]))
        row["used"] = sent_mbit / allowed_mbit
    return row


def measure_distance(run: Manifest, homes: list[Path]) -> float:
    """Return the largest distance of a last checkpoint from their mean, relative to the distance trained."""
    initial = causal_lm.trained_parameters(causal_lm.build_model(run.config, run.seed))

    def read_movement(home: Path) -> torch.Tensor:
        saved = checkpoint.load(home, Manifest.load(home / "run.toml").run_id)
        weights = saved.state.weights if saved else initial
        return torch.cat([(weights[name] - each).detach().flatten() for name, each in initial.items()])

    moved = list(map(read_movement, homes))
    mean = sum(moved[1:], moved[0]) / len(moved)
    return max(float(torch.dist(each, mean) / mean.norm()) for each in moved)


if __name__ == "__main__":
    main()
