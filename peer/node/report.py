"""Serve and fetch what one peer knows of its run beyond the records: the history, and each member's work.

Every admitted member may ask. A report holds numbers, ids and reason codes, but no text that a peer has chosen. Only an
auxiliary peer, which belongs to the organizer, also describes its machine.
"""

import asyncio
import os
import shutil
from dataclasses import dataclass, field
from typing import Annotated

from pydantic import Field, TypeAdapter

from peer.errors import ProtocolError, Unreachable, refusal_from_peer
from peer.membership.member_list import MemberList
from peer.membership.work_counter import MAX_ENTRIES
from peer.net.base import IncomingStream, refuse
from peer.net.records.alarm_mask import encode_alarms
from peer.net.records.member import Member
from peer.net.version import PROTOCOL
from peer.net.wire.peer_pb2 import Message, Report, ReportRequest
from peer.progress.token_count import MAX_TOKENS
from peer.replica.checkpoints import checkpoint_list
from peer.replica.checkpoints.history import Observations, RunHistory, read_history
from peer.statesync.transfer import check_request
from peer.system.event_log import EventLog
from peer.system.home import Home
from peer.system.subprocesses import core_count

MAX_REPORT_BYTES = 2 << 20

TIMEOUT_S = 60.0
"""Time for a whole report, which takes a few hundred kilobytes in a long run."""

_Count = Annotated[int, Field(ge=0, le=MAX_TOKENS)]
_PeerId = Annotated[str, Field(pattern=r"^[\w-]{0,32}$")]


@dataclass(frozen=True)
class ServerResources:
    """The resources of a server.

    Attributes:
        free_bytes: Free space on the disk of its home.
        disk_bytes: Size of that disk.
        checkpoint_bytes: Size of its largest checkpoint.
        load: The system's load average over the last five minutes.
    """

    free_bytes: _Count
    disk_bytes: _Count
    checkpoint_bytes: _Count
    load: Annotated[float, Field(ge=0, le=1e6)]
    cores: Annotated[int, Field(ge=1, le=10**6)]


@dataclass(frozen=True)
class PeerReport:
    """One peer's answer to a `ReportRequest`.

    Attributes:
        work: The work of each member in this peer's model, keyed by peer id.
        alarms: See `peer.net.records.alarm_mask`. A peer that is inactive has no record to show them in.
        inactive: The reason for which the peer does not take part, such as "quota", or an empty string.
        machine: None unless this is an auxiliary peer.
    """

    history: RunHistory = field(default_factory=RunHistory)
    work: Annotated[dict[_PeerId, _Count], Field(max_length=MAX_ENTRIES)] = field(default_factory=dict)
    alarms: _Count = 0
    inactive: Annotated[str, Field(pattern="^[a-z-]{0,32}$")] = ""
    machine: ServerResources | None = None


_JSON = TypeAdapter(PeerReport)


class ReportServer:
    """Answers report requests from the files in a home."""

    def __init__(self, home: Home, members: MemberList, events: EventLog) -> None:
        self._home = home
        self._members = members
        self._events = events
        self._reading = asyncio.Lock()  # All callers together occupy at most one thread.

    async def serve(self, stream: IncomingStream, request: ReportRequest, inactive: str) -> None:
        """Send the report. See `PeerReport` for `inactive`.

        Raises:
            Unreachable: If the caller disconnects.
        """
        members = self._members
        if refusal := check_request(request, members.run_id):
            await refuse(stream, refusal)
            return
        known = {members.peer_id, *members.amendment.access.invited, *members.quorum.known, *members.quorum.absent}
        async with self._reading:
            content = await asyncio.to_thread(self._write, known, inactive)
        await stream.send(Message(report=Report(content=content)), TIMEOUT_S)

    def _write(self, known: set[str], inactive: str) -> bytes:
        members = self._members
        peer_ids = sorted({*known, *Observations.load(self._home).peer_ids})
        work = {peer_id: count for peer_id in peer_ids if (count := members.work_of(peer_id))}
        report = PeerReport(
            history=read_history(self._home, members.run_id, members.amendment.access),
            work=dict(list(work.items())[:MAX_ENTRIES]),
            alarms=encode_alarms(self._events.alarms),
            inactive=inactive,
            machine=_describe_machine(self._home) if members.is_auxiliary(members.peer_id) else None,
        )
        return _JSON.dump_json(report)


def _describe_machine(home: Home) -> ServerResources:
    disk = shutil.disk_usage(home.path)
    checkpoint_bytes = max((each.size_bytes for each in checkpoint_list.entries(home.path)), default=0)
    return ServerResources(disk.free, disk.total, checkpoint_bytes, os.getloadavg()[1], core_count())


async def fetch_report(members: MemberList, member: Member) -> PeerReport:
    """Ask a member for its report.

    Raises:
        Unreachable: If it does not answer in time.
        ProtocolError: If it refuses, or if its report is too large or malformed.
    """
    request = Message(report_request=ReportRequest(protocol=PROTOCOL, run_id=members.run_id))
    if (answer := await members.request(member, request, TIMEOUT_S)) is None:
        raise Unreachable("the peer sent no report")
    if answer.HasField("abort"):
        refusal = refusal_from_peer(answer.abort.reason, answer.abort.detail)
        raise ProtocolError(refusal.reason, refusal.detail)
    if len(answer.report.content) > MAX_REPORT_BYTES:
        raise ProtocolError("oversized", f"the report exceeds {MAX_REPORT_BYTES} bytes")
    try:
        return _JSON.validate_json(answer.report.content)
    except ValueError as error:
        raise ProtocolError("malformed", "the report is malformed or has values out of range") from error
