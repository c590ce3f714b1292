"""The organizer's remedy for an intrusion, from a machine that does not train.

The organizer knows whom to block, and how much its own peer has trained. All else comes from the list of checkpoints
that `peer run show` prints.
"""

import asyncio
from dataclasses import replace
from itertools import takewhile

from peer.errors import Unreachable
from peer.membership.member_list import MemberList
from peer.monitoring.run_report import build_report, gather_evidence
from peer.net.memory_network import MemoryNetwork
from peer.net.records.member import Member
from peer.net.records.summary import CLEAR_MARGIN
from peer.organizing.rollback import deliver_order
from peer.progress.validation import with_margin
from peer.replica.checkpoints import checkpoint, checkpoint_list
from peer.replica.checkpoints.checkpoint_list import CheckpointEntry
from peer.replica.checkpoints.choice import checkpoint_rows
from peer.replica.checkpoints.history import OTHERS, CheckpointSummary, RunHistory, read_history
from peer.run import organizer
from peer.run.amendment_store import AmendmentStore
from peer.statesync.rollback import pin_checkpoint
from tests.histories.faults import sign
lazy from tests.histories.world import World, WorldNetwork  # It imports this module.


async def undo_intrusion(world: World) -> None:
    """Block the intruders, and roll the run back to the last clean checkpoint that is shown, or else to its own."""
    home = world.machines[0].home
    liars = [each.peer_id for each in world.intruders]
    sign(world, lambda draft: replace(draft, access=organizer.with_blocked(draft.access, liars, True)))
    network = WorldNetwork(world, "laptop")
    await network.start(lambda _: asyncio.sleep(0))
    try:
        members = _open_members(world, network)
        evidence = await gather_evidence(members)
        shown = build_report(world.run, members.amendment, evidence)
        for row in checkpoint_rows(shown.history, members.amendment.access):
            world.history.note("organizer", "message", "  ".join(row))
        chosen = _find_last_clean(world, shown.history)
        if not (chosen and await _order(world, network, evidence.records[shown.history_of or ""], chosen)):
            own = read_history(home, world.run.run_id, members.amendment.access)  # It has not met the intruders.
            await _order(world, network, None, own.checkpoints[-1])
    finally:
        await network.close()


def _open_members(world: World, network: MemoryNetwork) -> MemberList:
    store = AmendmentStore(world.run, world.machines[0].home.amendment(world.run.run_id))
    return MemberList(network, world.run, store, is_client=True)


def _find_last_clean(world: World, history: RunHistory) -> CheckpointSummary | None:
    """Return the last checkpoint before the first one that shows a trace of the intruders."""
    own = world.machines[0]
    saved = checkpoint_list.newest(own.home.path)
    assert saved is not None
    own_work = checkpoint_list.describe(saved.path)["work"]
    strangers = {OTHERS, *(each.peer_id for each in world.intruders)}

    def is_clean(each: CheckpointSummary) -> bool:
        has_false_work = each.suspects or strangers & each.added.keys() or each.added.get(own.peer_id, 0) > own_work
        return not (has_false_work or _has_loss_risen(history, each))

    clean = list(takewhile(is_clean, history.checkpoints))
    if world.plan.appoints_intruders:  # A server adds no work, so only a loss can show what it has done.
        clean = [each for each in clean if each.is_measured]
    return clean[-1] if clean else None


def _has_loss_risen(history: RunHistory, checkpoint: CheckpointSummary) -> bool:
    """Return whether a checkpoint's loss is clearly above any that was measured on the same data before."""
    if (own := checkpoint.validation) is None:
        return False
    earlier = [each.validation for each in history.curve if each.validation.round <= own.round]
    return any(each.dataset == own.dataset and own.loss > with_margin(each.loss, CLEAR_MARGIN) for each in earlier)


async def _order(world: World, network: MemoryNetwork, holder: Member | None, chosen: CheckpointSummary) -> bool:
    """Do what `peer run rollback` does, and return whether the holder has confirmed it."""
    own = world.machines[0]
    donor = holder.peer_id if holder else own.peer_id
    machine = next(each for each in world.machines if each.peer_id == donor)
    entry = next((each for each in checkpoint_list.entries(machine.home.path) if each.sha256 == chosen.sha256), None)
    if entry is None:
        return False
    _record_expectation(world, entry, machine.plan.clock_error_s)
    world.history.note("organizer", "message", f"chooses {chosen.name} of {machine.plan.name}")
    if not sign(world, lambda draft: organizer.with_rollback(draft, world.run, chosen.round, chosen.sha256, donor)):
        return False
    if holder is None:
        pin_checkpoint(own.home, world.run, entry.path)
        return True
    try:
        await deliver_order(_open_members(world, network), holder)
    except Unreachable:
        return False
    return True


def _record_expectation(world: World, chosen: CheckpointEntry, clock_error_s: float) -> None:
    """Set `History.restored`. The choice does not depend on it."""
    left_with = checkpoint_list.newest(world.machines[0].home.path)
    assert left_with is not None
    entry = chosen if chosen.time - clock_error_s <= left_with.time else left_with
    world.history.restored = dict(checkpoint.read(entry.path, world.run.run_id).state.model_tensors)
