"""Contents of the dashboard pages for a single peer and for a whole run."""

import asyncio
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import Any

from peer.errors import ConfigError, Unreachable
from peer.membership import member_list
from peer.membership.credits import credit_rows
from peer.membership.member_list import MemberList, PeerList
from peer.monitoring.dashboard.overview import (
    Curve,
    HomeReader,
    columns,
    describe_activity,
    describe_step_size,
    lines,
    network_lines,
    peer_rows,
    problems,
    tokens_per_s,
    traffic,
)
from peer.monitoring.dashboard.run_panel import RunPanel
from peer.monitoring.dashboard.texts import SAMPLE_PROMPT, Samples
from peer.monitoring.status import OFFLINE_STATES, TRAINING_STATES, Status
from peer.net.base import Network
from peer.net.join_link import JoinLink
from peer.run.amendment_store import AmendmentStore
from peer.run.definition import Run
from peer.statesync.run_config import fetch_run_config
from peer.system.home import Home
from peer.system.tasks import background
from peer.system.units import describe_epoch, duration, percent, throughput

WORTH_NOTE = "the fastest machine, estimated from small models"

Figures = dict[str, Any]
"""The JSON content of a page. Sections that do not apply are omitted."""

REFRESH_S = 2.0
SHOWN_PEERS = 100


class HomePage:
    """The dashboard page of a local peer, which may be running or stopped."""

    def __init__(self, home: Home, listen: str | None = None) -> None:
        self.home = home
        self._listen = listen
        self._reader = HomeReader(home)
        self._samples = Samples(home)
        self._panel = RunPanel()

    def figures(self) -> Figures:
        """Return the current page content."""
        try:
            status = self._reader.read()
        except ConfigError as error:
            sentence = f"{str(error)[:1].upper()}{str(error)[1:]}. This page updates automatically."
            return {"name": "peerloom", "state": "empty", "sentence": sentence}
        known = member_list.read(self.home.swarm) or PeerList(time.time(), 0, ())
        state = status.state
        sentence, command = describe_activity(status)
        if status.is_bootstrap:
            return {"name": "peerloom", "state": state, "sentence": sentence, "command": command}
        reader = self._reader
        work_share = status.work_share if state in TRAINING_STATES else None
        share = f"; {percent(work_share)} of the swarm's work" if work_share else ""
        is_offline = state in OFFLINE_STATES
        step_size = describe_step_size(status)
        details = [*lines(status), *network_lines(status)]
        action = "pause" if self.home.paused_s is None else "resume"
        return {
            "name": status.name or "peerloom",
            "state": state,
            "sentence": sentence,
            "command": command,
            "alarms": problems(status),
            "button": None if state == "finished" else action,
            "loss": status.loss,
            "tiles": [
                ("round", f"{status.round:,}", f"of {status.rounds or '?'}{describe_epoch(status.epoch)}"),
                *([("time left", duration(status.left_s), "at this pace")] if status.left_s else []),
                ("validation loss", *_validation(status)),
                ("speed", throughput(status.tokens_per_s or 0), f"{status.unit}/s{share}"),
                ("other peers", f"{status.peers:,}", "not connected" if is_offline else _describe_sample(known)),
                ("exchanges", f"{status.exchanges:,}", f"{status.failed:,} failed"),
                *([("step size", *step_size)] if step_size else []),
                *([("worth", f"{status.forecast.speedup:.1f} ×", WORTH_NOTE)] if status.forecast else []),
            ],
            "progress": status.round / status.rounds if status.rounds else None,
            "curves": {
                "this peer": reader.loss.points,
                "median of the others": reader.others_loss.points,
                "validation": reader.validation.points,
            },
            "traffic": list(traffic(status).items()),
            "month": status.month_bytes / status.quota if status.quota else None,
            "divergence": reader.divergence.points,
            "apart": dict(details).get("divergence", ""),
            "prompt": SAMPLE_PROMPT,
            "samples": None if status.is_library or status.is_auxiliary else self._samples.all,
            "peers": _table(status.unit, peer_rows(known, time.time(), status)),
            "credits": _credits(status.unit, known),
            "details": details,
            "run": self._panel.figures(),
        }

    async def run(self) -> None:
        """Generate samples periodically until cancelled. On a server, follow the whole run instead."""
        while True:
            with suppress(ConfigError):  # raised if no peer has trained in this home yet
                status = self._reader.read()
                if run := self._find_served_run():
                    await self._panel.follow_home(self.home, run, self._listen)
                elif not (status.is_library or status.is_auxiliary):
                    await self._samples.update(status.checkpoint_round)
            await asyncio.sleep(REFRESH_S)

    def _find_served_run(self) -> Run | None:
        """Return the home's run if its peer is an auxiliary peer, even before that has a model."""
        holder = self.home.holder()
        if holder is None or (run := Run.load_definition(self.home)) is None:
            return None
        access = AmendmentStore(run, self.home.amendment(run.run_id)).current.access
        return run if holder.peer_id in access.auxiliaries else None


def _validation(status: Status) -> tuple[str, str]:
    """Return the value and the caption of the validation tile."""
    if (last := status.validation) is None:
        return "-", "not measured yet"
    return f"{last.loss:.3f}", f"best {last.best_loss:.3f} at round {last.best_round:,}"


def _table(unit: str, rows: list[tuple[str, ...]]) -> Figures:
    more = len(rows) - SHOWN_PEERS
    return {"columns": columns(unit), "rows": rows[:SHOWN_PEERS], "more": f"and {more:,} more" if more > 0 else ""}


def _credits(unit: str, known: PeerList) -> Figures:
    return {"columns": ("member", unit, "of total"), "rows": credit_rows(known.credits)}


def _describe_sample(known: PeerList) -> str:
    return f"estimated from {len(known.peers)} records" if len(known.peers) < known.count else "in the member list"


class RunPage:
    """Dashboard page that shows an entire run.

    The page is built from the records that the run's peers publish, so it does not require a local peer.
    """

    def __init__(self, network: Network, link: JoinLink) -> None:
        self._network = network
        self._link = link
        self._figures: Figures = {"name": "peerloom", "state": "loading", "sentence": "Looking up the run's peers."}
        self._loss = Curve()
        self._panel = RunPanel()

    def figures(self) -> Figures:
        """Return the current page content."""
        return self._figures | {"run": self._panel.figures()}

    async def run(self) -> None:
        """Periodically read the records of the run's peers until cancelled."""
        run = await self._find_run()
        members = MemberList(self._network, run, is_client=True)
        async with background(self._panel.follow(members)):
            while True:
                await members.refresh_amendment()
                await members.refresh()
                self._figures = {
                    "name": run.name,
                    **self._summarize(members.snapshot(), run.unit, members.expected_rounds),
                }
                await asyncio.sleep(REFRESH_S)

    async def _find_run(self) -> Run:
        """Download the run's definition, retrying until a peer provides it."""
        while True:
            with tempfile.TemporaryDirectory(prefix="peer-web-") as folder:
                try:
                    return await fetch_run_config(self._network, self._link, Run, Path(folder))
                except Unreachable as error:
                    self._figures["sentence"] = str(error)

    def _summarize(self, known: PeerList, unit: str, rounds: int) -> Figures:
        """Update the loss curve from the peers' records and return the page content."""
        if self._network.is_isolated:
            return {"state": "disconnected", "sentence": "The swarm is unreachable from this machine; retrying."}
        if not known.peers:
            return {"state": "empty", "sentence": "No peer of this run is online."}
        round = median(each.round for each in known.peers)
        if losses := [each.claims.loss for each in known.peers if each.claims.loss is not None]:
            self._loss.add(known.time_s, round, median(losses))
        speed = tokens_per_s(known, known.time_s)
        state = "training" if speed else "idle"
        return {
            "state": "finished" if 0 < rounds <= round else state,
            "sentence": "These figures are reported by the peers and are not verified.",
            "loss": median(losses) if losses else None,
            "tiles": [
                ("peers", f"{known.count:,}", _describe_sample(known)),
                ("speed", throughput(speed), f"{unit}/s"),
                ("round", f"{round:,.0f}", f"of {rounds:,}"),
            ],
            "progress": round / rounds if rounds else None,
            "curves": {"median of the peers": self._loss.points},
            "peers": _table(unit, peer_rows(known, known.time_s)),
            "credits": _credits(unit, known),
        }
