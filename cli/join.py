"""peer join: start the daemon and print its events."""

import json
import logging
import os
import sys
from collections import Counter
from contextlib import suppress
from typing import Any, TextIO

import click

from peer.errors import ConfigError, GpuLost
from peer.events import EventRecord
from peer.lm.daemon.config import MODEL, REMEMBERED, Config, options_to_remember
from peer.monitoring.wording import STATE_SOURCES, describe_improvement
from peer.system.cpu import use_one_arena
from peer.system.environment import Environment
from peer.system.home import Home
from peer.system.progress import activity, heartbeat, loading_torch
from peer.system.signals import exit_process
from peer.system.units import counted, describe_epoch, quantity, size

from . import saved_options
from .help import (
    BriefCommand,
    examples,
    link_argument,
    model_option,
    settings,
)
from .main import print_messages
from .restart import restart

PROGRESS_EVENTS = ("round", "validation")

logger = logging.getLogger("peer")


def load_config(flags: dict[str, Any]) -> tuple[Config, str]:
    """Return the result of `saved_options.load_config`, unless a failed link would be replaced by the default model."""
    config, reused = saved_options.load_config(flags)
    if os.path.exists(Home(config.home).link_attempt) and config.model == MODEL and not (flags["model"] or config.run):
        raise ConfigError(
            "the last attempt to join with a link has failed; pass the link again, or start a run with --model"
        )
    return config, reused


@click.command(
    name="join",
    cls=BriefCommand,
    brief="Join a run and train until it ends or you press Ctrl-C.\n\n"
    "LINK is the join link that the organizer gave you. To resume, run `peer join` again; your options are saved.",
    common=("max_upload", "quota", "hours", "device", "data", "home", "web"),
    epilog=examples(
        "peer join peerloom:3vQB7B6MrGQZaxCuFg4oh...",
        "peer join --model gpt-125m",
        "peer join --model gpt-125m --bootstrap /ip4/203.0.113.5/tcp/7700/p2p/12D3KooW...",
        "peer join --init hf:HuggingFaceTB/SmolLM2-135M-Instruct --data chats.jsonl --lora 16 --peers 3",
        "peer join --run our-run.toml --data ~/texts --device cuda:1",
    ),
)
@link_argument
@model_option(MODEL, group="Run")
@settings()
@saved_options.forget_option(REMEMBERED, "hours or data, or all but bootstrap")
@activity("preparing to train")
def command(**flags: Any) -> None:
    """Join a swarm and train until the run ends or you press Ctrl-C.

    LINK is the run's join link, or a personal invitation. It identifies the run, lists some of its peers and admits
    you, so keep it private. To keep it out of the process list, pass - instead, and paste it or pipe it in. Without a
    link, specify the run with the options below. Unless they select an unmodified preset, they start a new run with you
    as its organizer, and others need your join link.

    A new peer first downloads the current state from another peer. Training continues even if no other peer is
    reachable. Ctrl-C saves a checkpoint and exits. To resume, run the same command again, or just `peer join`. The
    data, limit, network and device options are saved in HOME/config.toml, where you can also set any other option. Each
    daemon needs its own home directory.
    """
    config, reused = load_config(flags)
    printer = Printer(sys.stdout)
    print_messages(Printer(sys.stderr).print if config.json else printer.print)
    if reused:
        logger.info("%s", reused)
    variables = dict(os.environ)  # Libraries add their own, which must not reach another process.
    use_one_arena()
    with loading_torch():
        from peer.lm.daemon.daemon import main

    print_event = printer.json if config.json else printer.event
    counts = Counter[str]()

    def on_event(record: EventRecord) -> None:
        counts[record["event"]] += 1
        if record["event"] == "start":
            Environment.of(variables).save(Home(config.home))
        print_event(record)

    try:
        stop = main(config, on_event, options_to_remember(config, flags))
    except GpuLost as loss:
        restart(loss, config, flags, variables, counts["round"])
    exit_process(0 if stop.saved and stop.verdict in ("one-model", "unfinished") else 1)


# ---------------------------------------------------------------- output


class Printer:
    """An unbuffered printer for messages and events.

    Errors that occur while writing are ignored so that training continues if the terminal is closed.
    """

    def __init__(self, out: TextIO) -> None:
        self._out = out
        self._failing: set[str] = set()

    def print(self, line: str) -> None:
        """Print a line."""
        with suppress(OSError):
            print(line, file=self._out, flush=True)

    def json(self, record: EventRecord) -> None:
        """Print an event as one line of JSON, in the format of the event log."""
        if heartbeat.admit_line(line := json.dumps(record)):
            self.print(line)

    def event(self, record: EventRecord) -> None:
        """Print an event in human-readable form.

        After a failed exchange, further failures with the same partner are not printed until an exchange with that
        partner succeeds.
        """
        partner = record.get("partner")
        if record["event"] == "exchange":
            self._failing.discard(record["partner"])
        if record["event"] == "skip" and record["reason"] != "state-sync" and partner is not None:
            if partner in self._failing:
                return
            self._failing.add(partner)
        topic = record["event"] if record["event"] in PROGRESS_EVENTS else ""
        if (sentence := describe(record)) is not None and heartbeat.admit_line(sentence, topic):
            self.print(sentence)


def describe(record: EventRecord) -> str | None:
    """Format an event as one line, or return None if the event is not printed."""
    match record["event"]:
        case "start":
            parameters = f"{quantity(record['parameters'])} parameters"
            return (
                f"peer {record['peer_id'][:8]} joined run {record['run_id'][:8]} ({record['name']}, {parameters}) "
                f"at round {record['round']}, starting {STATE_SOURCES[record['how']]}"
            )
        case "round":
            return _round(record)
        case "validation":
            return (
                f"validation loss {_loss(record['loss'])} at round {record['round']}{describe_epoch(record['epoch'])} "
                f"(best {_loss(record['best_loss'])} at round {record['best_round']})"
            )
        case "improvement":
            return f"the final model on your data: {describe_improvement(record)}"
        case "state-decision" if record["reason"] != "untrained":  # The start says where the weights came from.
            return str(record["detail"])
        case "skip" if record["reason"] == "state-sync":
            return f"could not download the state{_peer(record['partner'], ' from ')}: {record['detail']}"
        case "skip" if record["outcome"] == "failed":
            return f"exchange{_peer(record['partner'])} failed: {record['detail']}"
        case "amendment":
            return f"the organizer has amended the run: {record['detail']}"
        case "alarm" if record["what"] == "waiting":  # The user has asked for this wait.
            return str(record["detail"])
        case "alarm":
            return f"{'alarm' if record['on'] else 'alarm cleared'}: {record['detail']}"
        case "state-sync":
            donors = record["donor"][:8] if record["donors"] == 1 else f"{record['donors']} peers"
            return f"downloaded the state of round {record['round']} from {donors} in {record['seconds']:.1f} s"
        case "stop" if record["reason"] != "error":  # Errors are printed separately when the command exits.
            why = "on request" if record["reason"] == "signal" else record["reason"]
            if record["reason"] == "finished" and record.get("verdict") == "unfinished":
                why = "after the rounds that were asked for"
            why += ", without a confirmed model" if record.get("verdict") == "unconfirmed" else ""
            why += ", with a degraded model" if record.get("verdict") == "degraded" else ""
            return f"stopped ({why}): {record['detail']}"
    return None


def _loss(loss: float | None) -> str:
    return "not finite" if loss is None else f"{loss:.3f}"


def _round(record: EventRecord) -> str:
    counts = f"{counted(record['peers'], 'peer')}, {counted(record['exchanges'], 'exchange')}"
    traffic = f"{counts}, {size(record['bytes_sent'])} sent"
    if not record["steps"]:  # an auxiliary peer
        loss = "" if record["others_loss"] is None else f"the members' loss {record['others_loss']:.3f}, "
        return f"round {record['round']}: {loss}{traffic}"
    loss = _loss(record["loss"])
    rate = record["tokens"] / record["seconds"] if record["seconds"] else 0.0
    return (
        f"round {record['round']}: loss {loss}, {counted(record['steps'], 'step')} at {rate:,.0f} tokens/s, {traffic}"
    )


def _peer(peer_id: str | None, words: str = " with ") -> str:
    return f"{words}{peer_id[:8]}" if peer_id else ""
