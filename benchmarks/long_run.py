#!/usr/bin/env python3
"""Train 5M parameters for two hours with four unequal homes and an auxiliary peer, or on the fastest machine alone.

The homes run `peer join` behind real NATs, on emulated connections. One joins late, and one is killed and returns.
Steps are padded by sleeping, as if each home had its own GPU. The swarm requires Linux and root. Exits with 1 unless
all peers end on one model without an alarm.
"""

import shutil
import sys
import time
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import torch
import transformers

from benchmarks.harness import ROOT, BenchmarkError, Report, log, padded_steps, run_benchmark, unix_s
from benchmarks.rehearsal import (
    MAX_DISTANCE,
    ORGANIZER,
    PUBLIC,
    Household,
    Rehearsal,
    connect_homes,
    measure_distance,
    of_kind,
)
from peer.averaging.slices import MAX_SLICES
from peer.cli.main import main
from peer.events import EventRecord
from peer.lm.data.sampler import heldout_batches
from peer.lm.data.token_files import load_corpus
from peer.lm.machines import MachineGroup
from peer.lm.manifest import Manifest
from peer.lm.planning import plan_run
from peer.system import event_log, toml
from tests.support.process_swarm import Processes, run_peer

RECIPE = ROOT / "benchmarks" / "grids" / "long_run.toml"
KILLED, LATE = "ben", "dan"
HOMES = {
    ORGANIZER: Household(6.0, 1.2, 10, "port-restricted"),
    KILLED: Household(8.0, 0.8, 30, "port-restricted"),
    "cat": Household(18.0, 0.4, 20, "symmetric"),
    LATE: Household(10.0, 1.6, 60, "port-restricted"),
}
"""On these uplinks, a sweep takes about as long as one of gpt-125m does at 10 to 40 Mbit/s."""

JOINS_AT, KILLED_AT, RETURNS_AT = 0.25, 0.4, 0.55
"""Times as fractions of the run."""

ROUND_S = 120.0
WARMUP, DECAY = 0.05, 0.7
END_TIMEOUT_S = 900.0
HELDOUT_WINDOWS = 512
PROMPT = "The state of our Union is"

COLUMNS = {
    "run": ("run", ""),
    "step, s": ("step_s", "g"),
    "uplink, Mbit/s": ("up_mbit", "g"),
    "steps": ("steps", ",d"),
    "sweeps": ("sweeps", ".0f"),
    "exchanges": ("exchanges", ",d"),
    "failed": ("failed", "d"),
    "validation loss": ("loss", ".3f"),
}

Row = dict[str, Any]


def create_run(options: Namespace, **overrides: object) -> Manifest:
    """Return the recipe for the selected text and duration."""
    table = toml.parse(toml.read(RECIPE))
    config = table.pop("config")
    rounds = max(2, round(60 * options.minutes / ROUND_S))
    table |= {"rounds": rounds, "schedule": {"warmup_rounds": WARMUP * rounds, "decay_rounds": DECAY * rounds}}
    table["data"] |= {"corpus": str(options.data.resolve())} if options.data else {}
    return replace(Manifest.of(table | overrides, config=config), model="qwen3")


def play(rehearsal: Rehearsal, run: Manifest) -> None:
    """Start the run, bring about its events, and wait until the homes' daemons have exited."""

    def join(name: str) -> None:
        rehearsal.join(name, "--data", run.data.corpus[0])

    rehearsal.open_run(has_auxiliary=True)
    rehearsal.until(lambda: rehearsal.events(ORGANIZER, "start"))
    began_s, seconds = unix_s(rehearsal.events(ORGANIZER, "start")[0]), run.rounds * ROUND_S
    steps: list[tuple[float, str, Callable[[], None]]] = [
        *((0.0, f"{name} joins", partial(join, name)) for name in rehearsal.members if name != LATE),
        (JOINS_AT, f"{LATE} joins", partial(join, LATE)),
        (KILLED_AT, f"{KILLED} is killed", partial(rehearsal.kill, KILLED)),
        (RETURNS_AT, f"{KILLED} returns", partial(join, KILLED)),
    ]
    for share, what, act in steps:
        time.sleep(max(0.0, began_s + share * seconds - time.time()))
        log(f"{(time.time() - began_s) / 60:3.0f} min: {what}")
        act()
    rehearsal.wait_for_exits(began_s + seconds + END_TIMEOUT_S)


def measure_swarm(options: Namespace, folder: Path) -> Report:
    """Return a row for each home, and one for the exported model. A run that the folder already has is reused."""
    run = create_run(options, round_seconds=ROUND_S)
    if not (folder / "run.toml").exists():
        # The daemons pad their steps themselves, so that their duration does not depend on the load of the machine.
        homes = {name: replace(home, step_s=0.0) for name, home in HOMES.items()}
        with connect_homes(folder, homes, run) as rehearsal:
            rehearsal.daemon = [sys.executable, "-P", __file__, "padded"]
            play(rehearsal, run)
    events = {name: list(event_log.read(folder / name / "events.jsonl")) for name in (*HOMES, PUBLIC)}
    began_s = unix_s(of_kind(events[ORGANIZER], "start")[0])
    rows = [summarize_home(name, events[name], began_s) for name in HOMES]
    exported = export(folder / ORGANIZER)
    rows.append(
        {
            "run": "the swarm",
            "steps": sum(row["steps"] for row in rows),
            "loss": measure_loss(run, exported),
            "minutes": run.rounds * ROUND_S / 60,
            "forecast": forecast(run),
            "sample": run_peer("generate", PROMPT, "--model", exported, "--tokens", "400", "--seed", "0").stdout,
        }
    )
    distance = measure_distance(run, [folder / name for name in HOMES])
    stops = {name: of_kind(events[name], "stop") for name in HOMES}
    failures = [
        f"{name} has not confirmed the final model"
        for name, each in stops.items()
        if not each or each[-1]["verdict"] != "one-model"
    ]
    failures += [] if distance < MAX_DISTANCE else ["the peers have not ended on one model"]
    failures += [
        f"{name} has raised an alarm: {alarm['detail']}"
        for name, each in events.items()
        for alarm in of_kind(each, "alarm")
        if alarm["on"]
    ]
    ended_s = max(unix_s(events[name][-1]) for name in HOMES)
    notes = [
        f"the last peer exited after {(ended_s - began_s) / 60:.0f} minutes",
        f"largest distance from the mean model: {distance:.1%} of the distance trained",
    ]
    return Report(describe(run, events[ORGANIZER]), COLUMNS, rows, notes, failures)


def summarize_home(name: str, events: list[EventRecord], began_s: float) -> Row:
    """Return a home's row. Its curves are pairs of minutes and validation loss, with one curve for each start."""
    curves: list[list[tuple[float, float]]] = []
    for event in events:
        if event["event"] == "start":
            curves.append([])
        elif event["event"] == "validation" and curves:
            curves[-1].append((round((unix_s(event) - began_s) / 60, 1), round(event["loss"], 4)))
    exchanges = of_kind(events, "exchange")
    return {
        "run": name,
        "step_s": HOMES[name].step_s,
        "up_mbit": HOMES[name].up_mbit,
        "steps": count_steps(events),
        "sweeps": sum(each["slices"] for each in exchanges) / MAX_SLICES,
        "exchanges": len(exchanges),
        "failed": sum(each["outcome"] == "failed" for each in of_kind(events, "skip")),
        "curves": curves,
    }


def forecast(run: Manifest) -> float:
    """Return the speed-up that `peer run forecast` expects of these homes with an auxiliary peer."""
    online = {KILLED: 1 - (RETURNS_AT - KILLED_AT), LATE: 1 - JOINS_AT}
    groups = [
        MachineGroup(1, 1e6 * home.up_mbit, tokens_per_s=run.tokens_per_step / home.step_s, online=online.get(name, 1))
        for name, home in HOMES.items()
    ]
    return plan_run(run, groups).auxiliary.speedup


def measure_alone(options: Namespace, folder: Path) -> Report:
    """Return a row for each learning rate. The steps are counted instead of padded. Finished runs are reused."""
    steps = round(options.alone * ROUND_S / HOMES[ORGANIZER].step_s)
    base = create_run(options, inner_steps=steps)
    folder.mkdir(parents=True, exist_ok=True)
    rows = []
    for lr in options.lr or [base.inner.lr]:
        label = f"one machine, {options.alone:g} × the time, lr {lr:g}"
        log(label)
        home = folder / f"alone-{base.rounds}-{steps}-{lr:g}"
        run = replace(base, inner=replace(base.inner, lr=lr))
        events = train_alone(run, home)
        round_minutes = options.alone * ROUND_S / 60
        curve = {each["round"] * round_minutes: round(each["loss"], 4) for each in of_kind(events, "validation")}
        rows.append(
            {
                "run": label,
                "step_s": HOMES[ORGANIZER].step_s,
                "steps": run.rounds * steps,
                "loss": measure_loss(run, export(home)),
                "minutes": run.rounds * round_minutes,
                "curves": [list(curve.items())],
            }
        )
    return Report(describe(base, events), COLUMNS, rows)


def train_alone(run: Manifest, home: Path) -> list[EventRecord]:
    """Complete a run with a single daemon, and return its events."""
    manifest = home.with_name(f"{home.name}.toml")
    manifest.write_text(run.to_toml())
    processes = Processes(home.parent)
    try:
        status = processes.start(home.name, "join", "--run", manifest, "--home", home, "--no-lan").wait()
    finally:
        processes.close()
    if status:
        raise BenchmarkError(f"peer join has failed: {processes.log(home.name)[-1000:]}")
    return list(event_log.read(home / "events.jsonl"))


def count_steps(events: list[EventRecord]) -> int:
    """Return the number of steps in a daemon's completed rounds."""
    return sum(each["steps"] for each in of_kind(events, "round"))


def describe(run: Manifest, events: list[EventRecord]) -> str:
    """Return the size of the model and of a step."""
    return f"{of_kind(events, 'start')[0]['parameters']:,} parameters, and {run.tokens_per_step:,} tokens per step"


def export(home: Path) -> Path:
    """Export the model of a home, and return its folder."""
    exported = home.with_name(f"{home.name}-model")
    shutil.rmtree(exported, ignore_errors=True)
    run_peer("export", exported, "--home", home)
    return exported


@torch.no_grad()
def measure_loss(run: Manifest, exported: Path) -> float:
    """Return the validation loss of an exported model as transformers computes it, in nats per byte."""
    model = transformers.AutoModelForCausalLM.from_pretrained(exported)
    heldout = load_corpus(run.data.corpus[0], run.load_tokenizer(), None).heldout
    batches = [
        torch.from_numpy(each) for each in heldout_batches(heldout, run.data.sequence_length, 16, HELDOUT_WINDOWS)
    ]
    return sum(float(model(each, labels=each).loss) * len(each) for each in batches) / sum(map(len, batches))


def run_padded(arguments: Sequence[str]) -> None:
    """Run a command line of `peer` with the steps of the home that it ends with."""
    with padded_steps(HOMES[Path(arguments[-1]).name].step_s):
        main(arguments)


if __name__ == "__main__":
    if sys.argv[1:2] == ["padded"]:
        run_padded(sys.argv[2:])
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    add = parser.add_argument
    add("--data", type=Path, metavar="PATH", help="training text (default: the bundled novel, which is too short)")
    add("--minutes", type=float, default=120, help="length of the swarm's run (default: %(default)s)")
    add("--alone", type=float, metavar="FACTOR", help="instead of the swarm, train one machine for a multiple of that")
    add("--lr", type=float, nargs="+", help="learning rates to try with --alone (default: the swarm's)")
    run_benchmark(parser, lambda options, folder: (measure_alone if options.alone else measure_swarm)(options, folder))
