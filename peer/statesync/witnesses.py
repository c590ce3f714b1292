"""Check the blocks that a donor has sent against the other holders of the same model.

Once blocks have arrived, the joiner chooses a seed and asks several *witnesses* for a random projection of the same
blocks (see `peer.replica.fingerprinting`). A projection preserves distances, so it reveals a change to any single
weight, and the donor could not know the seed. The blocks are kept unless they lie far outside the majority of the
witnesses.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from statistics import median_high, median_low
from typing import NamedTuple

from peer.errors import ProtocolError, Unreachable
from peer.membership.member_list import MemberList
from peer.membership.quorum import count_votes
from peer.net.records.fingerprint import SIZE, Projection, parse_projection
from peer.net.records.member import Member
from peer.net.wire.peer_pb2 import Message, WitnessRequest, WitnessResponse
from peer.replica.fingerprinting import project_weights
from peer.statesync.blocks import BlockLayout, BlockValues
from peer.statesync.state_file import StateFile
from peer.system import runtime
from peer.system.tasks import task_group

MIN_WITNESSES, MAX_WITNESSES = 2, 8
"""Number of witnesses that can outvote a donor, and the number that is asked."""

MAX_BLOCKS = 128
"""Maximum number of blocks per request."""

TIMEOUT_S = 10.0

MAX_RATIO = 3.0
"""Maximum distance between a donor's sketch and that of a witness that supports it, as a multiple of the *radius*.

The radius is the smallest distance from any one sketch within which a majority of all sketches lies. The limit also
includes some slack for rounding and for recent training (see `find_supporters`).
"""

ROUNDING = 0.005
"""Upper bound on the quantization error of downloaded weights, relative to their norm."""


class Sketch(NamedTuple):
    """Projections of the trained weights in some blocks, and of their anchor."""

    weights: Projection
    anchor: Projection

    def to_wire(self) -> WitnessResponse:
        """Return the protobuf message."""
        return WitnessResponse(weights=self.weights, anchor=self.anchor)


def sketch_blocks(layout: BlockLayout, read: Callable[[int], BlockValues], request: WitnessRequest) -> Sketch:
    """Return the sketch of the requested blocks, whose values `read` returns one at a time.

    Raises:
        ProtocolError: If the request is invalid.
    """
    if len(request.blocks) > MAX_BLOCKS or any(index >= len(layout.blocks) for index in request.blocks):
        raise ProtocolError("malformed", f"expected up to {MAX_BLOCKS} blocks of the state")
    totals = [[0.0] * SIZE, [0.0] * SIZE]
    for index in request.blocks:
        segments = zip(layout.blocks[index], read(index), strict=True)
        trained = {f"{request.seed} {index} {each.key}": x for each, x in segments if each.key.startswith("weights/")}
        for part, total in zip((0, -1), totals, strict=True):
            projection = project_weights({name: tensors[part] for name, tensors in trained.items()})
            total[:] = map(sum, zip(total, projection, strict=True))
    return Sketch(*totals)


def find_supporters(sketch: Sketch, witnesses: Mapping[str, Sketch]) -> dict[str, bool]:
    """Return whether each witness is about as close to a donor's blocks as most of them are to each other.

    The swarm keeps training while blocks are in transit, so they may also differ by the distance from the weights to
    their anchor, which is how far the model has recently moved.
    """
    everyone = [sketch, *witnesses.values()]
    slack = median_low(ROUNDING * math.hypot(*each.weights) + math.dist(*each) for each in everyone)
    limits = []
    for points in ([each.weights for each in everyone], [each.anchor for each in everyone]):
        radius = min(median_high(math.dist(point, other) for other in points) for point in points)
        limits.append(MAX_RATIO * radius + slack)
    return {
        name: all(math.dist(own, theirs) <= limit for own, theirs, limit in zip(sketch, each, limits, strict=True))
        for name, each in witnesses.items()
    }


class Witnesses:
    """Checks the new blocks of a download.

    Args:
        members: The member list, through which witnesses are called.
        holders: The peers that hold the model. A secret random sample of them are the witnesses.

    Attributes:
        outliers: Ids of the donors whose blocks have been discarded.
        is_confirmed: Whether most witnesses have supported every block that has been checked and kept.
    """

    def __init__(self, members: MemberList, holders: Sequence[Member]) -> None:
        self._members = members
        self._random = runtime.rng()
        self._holders = [each for each in self._random.sample(holders, len(holders)) if each.addresses]
        self.outliers: set[str] = set()
        self.is_confirmed = len(self._holders) > MIN_WITNESSES

    async def check(self, file: StateFile) -> None:
        """Check the blocks in `StateFile.unchecked`, and discard those that the witnesses contradict.

        Raises:
            OSError: If the file cannot be read or written.
        """
        unchecked: dict[str, list[int]] = defaultdict(list)
        for index, source in file.sources.items():
            if index in file.unchecked:
                unchecked[source.donor].append(index)

        async def check_donor(donor: str, blocks: list[int]) -> None:
            for first in range(0, len(blocks), MAX_BLOCKS):
                await self._check_blocks(file, donor, blocks[first : first + MAX_BLOCKS])

        async with task_group() as checks:
            for donor, blocks in unchecked.items():
                checks.create_task(check_donor(donor, blocks))

    async def _check_blocks(self, file: StateFile, donor: str, blocks: list[int]) -> None:
        layout = file.layout
        sources = file.sources
        request = WitnessRequest(
            seed=self._random.getrandbits(64), blocks=blocks, exact=layout.is_exact, skip_frozen=layout.skips_frozen
        )
        asked = [each for each in self._holders if each.peer_id != donor][:MAX_WITNESSES]
        answers = await asyncio.gather(*(self._ask(each, request) for each in asked if len(asked) >= MIN_WITNESSES))
        sketches = {each.peer_id: answer for each, answer in zip(asked, answers, strict=False) if answer is not None}
        ballots = {donor: True}
        if len(sketches) >= MIN_WITNESSES:
            ballots |= find_supporters(await asyncio.to_thread(sketch_blocks, layout, file.read, request), sketches)
        # Those who answer can reject blocks, but only a majority of all that were asked can confirm them.
        if not count_votes(ballots).is_majority:
            self.outliers.add(donor)
            file.discard(blocks)
        elif not count_votes({**dict.fromkeys(each.peer_id for each in asked), **ballots}).is_majority:
            self.is_confirmed = False
        # A block may have been discarded and downloaded again in the meantime.
        file.mark_checked([index for index in blocks if file.sources.get(index) is sources.get(index)])

    async def _ask(self, witness: Member, request: WitnessRequest) -> Sketch | None:
        """Return a witness's sketch. A witness that fails is asked last from then on."""
        with suppress(Unreachable, ProtocolError, TimeoutError):
            async with asyncio.timeout(TIMEOUT_S):
                answer = await self._members.request(witness, Message(witness_request=request), TIMEOUT_S)
            if answer is not None:
                return Sketch(
                    parse_projection(answer.witness_response.weights), parse_projection(answer.witness_response.anchor)
                )
        self._holders.sort(key=lambda each: each is witness)
        return None
