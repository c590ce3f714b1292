"""Learn the names and shapes of a run's tensors from its members, for a peer that does not have the model's code."""

import asyncio
import itertools
import math
from contextlib import suppress

import torch

from peer.errors import ConfigError, ProtocolError, Unreachable
from peer.membership.member_list import MemberList
from peer.membership.quorum import find_majority
from peer.net.records.member import Member
from peer.net.version import PROTOCOL
from peer.net.wire.peer_pb2 import Message, StateHeader, StateRequest
from peer.replica.state import State
from peer.run.access import ORGANIZER
from peer.statesync.ballots import MAX_ASKED, TIMEOUT_S
from peer.statesync.run_config import MAX_POLL_S
from peer.system import memory
from peer.system.progress import activity
from peer.system.units import size

PARTS = ("weights", "fixed", "buffers")
MAX_DIMENSIONS = 16

COPIES = {"weights": 3, "fixed": 2, "buffers": 2}
"""Estimated number of copies of each part that a peer without an inner optimizer holds in memory.

The weights are needed for the model, for the anchor and for exchanges in transit. The other parts have no anchor.
"""


async def fetch_shapes(members: MemberList) -> StateHeader:
    """Wait until the organizer's peer or most members have sent the same list of tensors, and return it."""
    with activity("waiting for a member to describe the model"):
        for attempt in itertools.count(1):
            await members.refresh_amendment()
            await members.refresh(voters=True)
            asked = members.live_voters[:MAX_ASKED]
            answers = await asyncio.gather(*(_ask(members, each) for each in asked))
            ballots = {each.peer_id: answer for each, answer in zip(asked, answers, strict=True)}
            for peer_id, answer in ballots.items():
                if answer and members.amendment.access.members.get(peer_id) == ORGANIZER:
                    return answer
            if (vote := find_majority(ballots, lambda one, other: one == other)).is_majority:
                return ballots[min(vote.holders)] or StateHeader()
            await asyncio.sleep(min(attempt, MAX_POLL_S))
    raise AssertionError


async def _ask(members: MemberList, member: Member) -> StateHeader | None:
    """Return the part of a member's header that describes its tensors, if it is well formed."""
    request = Message(state_request=StateRequest(protocol=PROTOCOL, run_id=members.run_id))
    with suppress(Unreachable, ProtocolError, TimeoutError):
        async with asyncio.timeout(TIMEOUT_S):
            header = (await members.request(member, request, TIMEOUT_S) or Message()).state_header
        parts = [each.name.partition("/")[0] for each in header.tensors]
        is_bounded = all(
            len(each.shape) <= MAX_DIMENSIONS and max(each.shape, default=0) < 2**40 for each in header.tensors
        )
        if "weights" in parts and {*parts} <= {*PARTS} and is_bounded:
            return StateHeader(tensors=header.tensors, unshared=header.unshared)
    return None


def allocate_state(header: StateHeader) -> State:
    """Return a state of zeros with the tensors that a header lists.

    Raises:
        ConfigError: If this machine has too little memory.
    """
    entries = [(each.name.partition("/"), tuple(each.shape)) for each in header.tensors]
    needed_bytes = sum(4 * COPIES[part] * math.prod(shape) for (part, _, _), shape in entries)
    if needed_bytes > memory.max_bytes():
        raise ConfigError(
            f"this run's model needs about {size(needed_bytes)} of memory, but this machine has "
            f"{size(memory.max_bytes())}; use a larger server, or run only: peer bootstrap"
        )
    state = State({}, unshared_signs={each.name: each.signs for each in header.unshared})
    for (part, _, name), shape in entries:
        getattr(state, part)[name] = torch.zeros(shape)
    return state
