#!/usr/bin/env python3
"""Rehearse a run of thirty homes behind routers and one public node, from the invitations to the final model.

Real daemons train a tiny model in network namespaces, behind real NATs, on emulated connections. Their steps are padded
by sleeping, as if each had its own GPU. Requires Linux and root. Exits with 1 unless all peers end on one model that is
better than that of the fastest peer alone, or if there is any alarm: nothing in this run calls for one.
"""

from __future__ import annotations

import os
import random
import re
import sys
import time
from argparse import ArgumentParser, Namespace
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, replace
from functools import partial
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
from peer.replica.checkpoints import checkpoint
from peer.system import event_log, toml
from peer.system.home import Home
from tests.support.process_swarm import Processes
from tests.wan import Line, Lines, Wan
from tests.wan.nat_topology import Nat, Node, missing_requirement, put_behind

RECIPE = ROOT / "benchmarks" / "grids" / "rehearsal.toml"
PUBLIC, ORGANIZER = "public", "organizer"
DHT_PORT = 7700

STEPS_S = (1.0, 2.0, 2.0, 4.0)
UPLINKS_MBIT = (3.0, 0.6, 0.6, 0.3, 0.3)
LATENCIES_MS = (5, 15, 30, 60)
NATS: tuple[Nat, ...] = ("port-restricted", "port-restricted", "port-restricted", "symmetric")
"""The values from which each home draws. The uplinks are scaled down with the model, so the DHT does not use them."""

QUEUE_PACKETS = 16
END_TIMEOUT_S = 300.0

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
        queue_ms = QUEUE_PACKETS * 12 / self.up_mbit
        return Line(self.up_mbit, 5 * self.up_mbit, self.latency_ms, queue_ms=queue_ms, unshaped_port=DHT_PORT)


class Rehearsal(Processes):
    """The commands that the organizer and the members run, each on its own machine."""

    def __init__(self, folder: Path, homes: dict[str, Household], hosts: dict[str, str], address: str) -> None:
        super().__init__(folder)
        self.homes = homes
        self.members = [name for name in homes if name != ORGANIZER]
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
        """Start a daemon. A member's first start uses its invitation."""
        is_invited = name in self._links and name not in self.launched_s
        self.launched_s.setdefault(name, time.time())
        self.step_s = self.homes[name].step_s
        self.start(name, "join", *([self._links[name]] if is_invited else words), "--home", self.folder / name)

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
        deadline_s = began_s + seconds + END_TIMEOUT_S
        while any(self.processes[name].poll() is None for name in self.homes) and time.time() < deadline_s:
            time.sleep(1)

    def _finish_in(self, rounds: int) -> None:
        self.peer(ORGANIZER, "run", "amend", "--finish-in", str(rounds))


def _prioritize(pid: int) -> None:
    """Run a process before the homes' daemons, which would not compete with it if they had machines of their own."""
    with suppress(psutil.NoSuchProcess, ProcessLookupError):
        for process in (parent := psutil.Process(pid), *parent.children()):
            for thread in process.threads():
                os.setpriority(os.PRIO_PROCESS, thread.id, -10)


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--peers", type=int, default=30, help="number of homes (default: %(default)s)")
    parser.add_argument("--minutes", type=float, default=15, help="length of the run (default: %(default)s)")
    parser.add_argument("--auxiliary", action="store_true", help="make the public node an auxiliary peer")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Play the run, train the fastest machine alone for as long, and compare their results."""
    if missing := missing_requirement():
        raise BenchmarkError(missing)
    # A daemon without a GPU lowers the priority of its training, which would then get no time on this machine.
    os.environ.update(PYTHONPATH=str(ROOT / "tests" / "support" / "same_priority"), OMP_NUM_THREADS="1")
    seconds = 60 * options.minutes
    table = toml.parse(toml.read(RECIPE))
    config = table.pop("config")
    # The organizer plans a run of twice the length, and ends it early.
    run = Manifest.of(table | {"rounds": round(2 * seconds / table["round_seconds"])}, config=config)
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "run.toml").write_text(replace(run, model="qwen3").to_toml())
    homes = draw_homes(options.peers)
    lines = Lines((Line(latency_ms=5), *(each.line for each in homes.values())), first_address="203.0.113.1")
    with ExitStack() as stack:
        wan = stack.enter_context(Wan(lines))
        hosts = {PUBLIC: wan.namespace(0)}
        for number, (name, home) in enumerate(homes.items(), 1):
            router, host = (stack.enter_context(closing(each)) for each in (Node(wan.namespace(number)), Node()))
            put_behind(router, host, home.nat)
            hosts[name] = host.path
        rehearsal = stack.enter_context(closing(Rehearsal(folder, homes, hosts, wan.address(0))))
        rehearsal.open_run(options.auxiliary)
        rehearsal.play(seconds, table["round_seconds"])
        statuses = {name: rehearsal.processes[name].poll() for name in homes}
        events = {name: list(event_log.read(folder / name / "events.jsonl")) for name in (*homes, PUBLIC)}
        trained_s = max(unix_s(of_kind(events[name], "round")[-1]) for name in homes)
        trained_s -= unix_s(of_kind(events[ORGANIZER], "start")[0])
        log("the fastest machine trains alone")
        rounds = round(trained_s / table["round_seconds"])
        alone = {key: value for key, value in table.items() if key != "round_seconds"}
        alone |= {"rounds": rounds, "inner_steps": round(table["round_seconds"] / min(STEPS_S))}
        alone["schedule"] = table["schedule"] | {"decay_rounds": 0.7 * rounds}
        (folder / "alone.toml").write_text(replace(Manifest.of(alone, config=config), model="qwen3").to_toml())
        hosts["alone"], rehearsal.step_s = hosts[ORGANIZER], 0.0
        rehearsal.peer("alone", "join", "--run", str(folder / "alone.toml"))
    losses, distance = compare_models(run, [folder / name for name in (*homes, "alone")])
    alarms = [(name, each) for name, log_ in events.items() for each in of_kind(log_, "alarm") if each["on"]]
    rows = {
        "duration of training": f"{trained_s:.0f} s",
        "validation loss of the worst peer": f"{max(losses[:-1]):.3f}",
        "validation loss of the fastest machine alone": f"{losses[-1]:.3f}",
        "largest distance from the mean model": f"{distance:.1%} of the distance trained",
        **summarize(rehearsal, {name: events[name] for name in homes}),
        "alarms": str(len(alarms)),
    }
    failures = [f"{name} has exited with the status {status}" for name, status in statuses.items() if status != 0]
    failures += [] if distance < MAX_DISTANCE else ["the peers have not ended on one model"]
    failures += [] if max(losses[:-1]) < losses[-1] else ["the fastest machine alone is better"]
    failures += ["there were alarms"] if alarms else []
    parameters = of_kind(events[ORGANIZER], "start")[0]["parameters"]
    node = "an auxiliary peer" if options.auxiliary else "a bootstrap node"
    return Report(
        f"{options.peers} homes behind routers and {node}; {parameters:,} parameters",
        {"measurement": ("what", ""), "result": ("result", "")},
        [{"what": what, "result": result} for what, result in rows.items()],
        [f"{each['time'][11:19]} {name}: {each['detail']}" for name, each in alarms],
        failures,
    )


def draw_homes(count: int) -> dict[str, Household]:
    """Return the homes by name, with each value in the proportions of its list. The organizer has the first of each."""
    draw = random.Random(0)

    def spread(values: tuple[Any, ...]) -> list[Any]:
        return [values[0], *draw.sample([values[n % len(values)] for n in range(1, count)], count - 1)]

    names = [ORGANIZER, *(f"member{number:02}" for number in range(1, count))]
    return dict(zip(names, map(Household, *map(spread, (STEPS_S, UPLINKS_MBIT, LATENCIES_MS, NATS))), strict=True))


def of_kind(events: list[EventRecord], kind: str) -> list[EventRecord]:
    """Return the events of one kind, oldest first."""
    return [each for each in events if each["event"] == kind]


def compare_models(run: Manifest, homes: list[Path]) -> tuple[list[float], float]:
    """Return the loss of each home's last checkpoint, and the relative spread of all but the last one."""
    model = causal_lm.build_model(run.config, run.seed)
    initial = {name: each.detach().clone() for name, each in causal_lm.trained_parameters(model).items()}
    heldout = load_corpus(None, run.load_tokenizer(), None).heldout
    batches = list(heldout_batches(heldout, run.data.sequence_length, 64, 512))
    comparison = HeldOutComparison(model, batches, torch.device("cpu"))
    saved = [checkpoint.load(home, Manifest.load(home / "run.toml").run_id) for home in homes]
    weights = [each.state.weights if each else initial for each in saved]
    moved = torch.stack([torch.cat([(each[name] - initial[name]).flatten() for name in initial]) for each in weights])
    mean = moved[:-1].mean(0)
    return list(map(comparison.add, weights)), float((moved[:-1] - mean).norm(dim=1).max() / mean.norm())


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


if __name__ == "__main__":
    main()
