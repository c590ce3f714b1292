"""Throughput of several `peer join` processes that train on the CPU of one machine.

The peers are started independently, and each asks for all cores. They do not exchange, so only the sharing is measured.
"""

from __future__ import annotations

import sys
import time
from argparse import ArgumentParser, Namespace
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

from benchmarks.harness import POLL_S, STARTUP_TIMEOUT_S, BenchmarkError, Report, log, run_benchmark, unix_s
from peer.events import EventRecord
from peer.net.addresses import LOOPBACK
from peer.system import event_log
from peer.system.home import Home
from peer.system.subprocesses import ChildProcess, ChildProcesses, core_count

RUN = 'model = "gpt-nano"\nrounds = 100000\nround_seconds = 2.0\n'

VARIANTS = {
    "shared": (True, {}),
    "not shared": (False, {}),
    "not shared, OpenMP's own spin count": (False, {"GOMP_SPINCOUNT": "300000"}),
}
"""Whether the peers see each other, and their additional environment variables."""

COLUMNS = {"cores": ("variant", ""), "tokens/s of all peers": ("tokens_per_s", ",.0f"), "vs shared": ("ratio", ".2f")}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--peers", type=int, default=2, help="number of daemons (default: 2)")
    parser.add_argument("--seconds", type=float, default=20.0, help="duration of a measurement (default: 20)")
    parser.add_argument("--repeats", type=int, default=3, help="measurements per variant (default: 3)")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Measure the variants in turn, and return a row with the median of each."""
    speeds: dict[str, list[float]] = {name: [] for name in VARIANTS}
    for repeat in range(options.repeats):
        for number, name in enumerate(VARIANTS):
            speeds[name].append(train(name, options.peers, options.seconds, folder / f"{repeat}-{number}"))
            log(f"{name}: {speeds[name][-1]:,.0f} tokens/s")
    rows = [
        {"variant": name, "tokens_per_s": median(found), "ratio": median(found) / median(speeds["shared"])}
        for name, found in speeds.items()
    ]
    return Report(f"{options.peers} daemons that train gpt-nano", COLUMNS, rows)


def train(variant: str, peers: int, seconds: float, folder: Path) -> float:
    """Return the total tokens per second in the rounds that begin after all peers have completed one."""
    is_shared, environment = VARIANTS[variant]
    folder.mkdir(parents=True)
    (folder / "run.toml").write_text(RUN)
    arguments = ["join", "--run", str(folder / "run.toml"), "--device", "cpu", "--listen", LOOPBACK, "--no-lan"]
    with ChildProcesses(folder, core_count()) as processes:
        children = []
        for home in (folder / str(number) for number in range(peers)):
            home.mkdir()
            variables = environment | {"TMPDIR": str(folder if is_shared else home)}
            children.append(processes.launch(home / "log.txt", *arguments, "--home", str(home), environment=variables))
        wait_for_rounds(children, 0.0)
        began_s = time.time()
        time.sleep(seconds)
        rounds = wait_for_rounds(children, began_s)
    return float(sum(sum(each["tokens"] for each in own) / sum(each["seconds"] for each in own) for own in rounds))


def wait_for_rounds(children: list[ChildProcess], since_s: float) -> list[list[EventRecord]]:
    """Return the rounds that each peer has begun after a Unix time, as soon as each has completed one."""
    end_s = time.monotonic() + STARTUP_TIMEOUT_S
    while True:
        logs = [event_log.read(Home(child.log.parent).events) for child in children]
        rounds = [
            [each for each in events if each["event"] == "round" and unix_s(each) - each["seconds"] > since_s]
            for events in logs
        ]
        if all(rounds):
            return rounds
        for child in children:
            if child.process.poll() is not None or time.monotonic() > end_s:
                raise BenchmarkError(f"a daemon has not completed a round{child.log_tail()}")
        time.sleep(POLL_S)


if __name__ == "__main__":
    main()
