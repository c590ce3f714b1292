"""Roll a run back to a checkpoint that a server, a member or the organizer's own home holds."""

import asyncio
import logging
import os
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress
from pathlib import Path
from typing import NamedTuple

from peer.errors import ConfigError, ProtocolError, Unreachable
from peer.membership.member_list import MemberList
from peer.net.base import Network
from peer.net.records.liveness import is_fresh
from peer.net.records.member import Member
from peer.node.report import fetch_report
from peer.organizing.session import Session
from peer.organizing.terms import with_lr
from peer.replica.checkpoints import checkpoint_list
from peer.replica.checkpoints.checkpoint_list import CheckpointEntry
from peer.replica.checkpoints.choice import choose_checkpoint
from peer.replica.checkpoints.history import CheckpointSummary, RunHistory, rank_servers, read_history
from peer.run import organizer
from peer.run.amendment import Amendment
from peer.statesync.rollback import find_copies, pin_checkpoint
from peer.system.home import Home
from peer.system.progress import activity

LOADING_S = 300.0
"""Time in which the holder has to complete its step, save its model and load the checkpoint."""

POLL_S = 2.0
SUMMARY = "Rollback ordered"
AT_THE_END = (
    "The run ends at this checkpoint, and is unconfirmed until its members have agreed on it. Ask them to run: peer "
    "join --serve. To train on instead: peer run amend --duration TIME"
)

logger = logging.getLogger(__name__)


class Holder(NamedTuple):
    """A peer and its history. `member` is None for the organizer's own home."""

    member: Member | None
    history: RunHistory


def roll_back(
    session: Session, name: str, lr: float | None = None, finish_in: int | None = None, start_over: bool = False
) -> None:
    """Order all peers to continue from a checkpoint, and wait until another peer that holds it has loaded it.

    Args:
        session: The organizer's session.
        name: See `choose_checkpoint`. It may also be "replaced" or a folder, which are looked up on this machine.
        lr: A new peak learning rate.
        finish_in: Number of rounds after the checkpoint at which the run ends.
        start_over: See `organizer.draft_amendment`.

    Raises:
        ConfigError: If there is no such checkpoint, or if the order cannot be signed. Nothing has changed.
        Unreachable: If the order has been signed, but its holder has not confirmed it.
    """
    run = session.run
    home = session.home
    key = organizer.organizer_key(home, run)
    folders = (home.checkpoints / name, Path(os.path.expanduser(name)))
    is_folder = name == "replaced" or any(os.path.exists(each / checkpoint_list.ABOUT) for each in folders)

    def with_order(old: Amendment, chosen: CheckpointEntry | CheckpointSummary, donor: str) -> Amendment:
        new = organizer.with_rollback(with_lr(old, run, lr), run, chosen.round, chosen.sha256, donor, chosen.generation)
        return organizer.with_finish(new, run, chosen.round, finish_in, chosen.tokens) if finish_in else new

    async def order_from_peer(network: Network) -> bool:
        """Sign and deliver on one connection, because a holder that trains keeps deleting checkpoints."""
        members = MemberList(network, run, session.open_store(), is_client=True)
        await members.refresh_amendment()
        holder = await _find_holder(members, home, name)
        if holder is None or holder.member is None:
            return False
        old = organizer.draft_amendment(run, members.amendment, True, start_over)
        chosen = choose_checkpoint(holder.history.after_rollbacks(old), name, old.access)
        new = with_order(old, chosen, holder.member.peer_id)
        organizer.sign_and_save(members.amendments, new, key)
        session.announce(SUMMARY, old, new)
        who = old.access.invited.get(holder.member.peer_id, f"peer {holder.member.peer_id[:8]}")
        with activity(f"waiting for {who} to load checkpoint {chosen.name}"):
            await deliver_order(members, holder.member)
        session.say(f"Checkpoint {chosen.name} has been loaded by {who}. Nobody else trains before downloading it.")
        if run.has_ended(new, chosen.round, chosen.tokens):
            session.say(AT_THE_END)
        return True

    def order_from_home(old: Amendment, connected: Sequence[Member]) -> Amendment:
        entry = checkpoint_list.select(home.path, name) if is_folder else _choose_own(session, name, old)
        new = with_order(old, entry, organizer.own_peer_id(home))
        pin_checkpoint(home, run, entry.path)
        return new

    if session.addresses and not is_folder:
        with organizer.amendment_lock(home):
            if session.connect(order_from_peer):
                return
    session.publish(order_from_home, start_over, SUMMARY, needs_own_peer=True)


def _choose_own(session: Session, name: str, amendment: Amendment) -> CheckpointEntry:
    history = read_history(session.home, session.run.run_id, amendment.access).after_rollbacks(amendment)
    if not history.checkpoints:
        raise ConfigError(
            f"there is no checkpoint of this run in home '{session.home.path}', nor on a peer that is online; ask a "
            "member to start their peer, with --serve if the run has ended"
        )
    chosen = choose_checkpoint(history, name, amendment.access)
    if not (copies := find_copies(session.home, chosen.round, chosen.sha256)):
        raise ConfigError(f"checkpoint {chosen.name} has just been deleted; choose another one from: peer run show")
    return copies[0]


async def _find_holder(members: MemberList, home: Home, name: str) -> Holder | None:
    """Return the first holder to whose checkpoints a name applies, or else the first one, whose list is then shown."""
    first = None
    async with aclosing(_ask_holders(members, home)) as holders:
        async for holder in holders:
            names = {text for each in holder.history.checkpoints for text in (each.name, str(each.round))}
            if name in ("best", "latest", *names):
                return holder
            first = first or holder
    return first


async def _ask_holders(members: MemberList, home: Home) -> AsyncGenerator[Holder]:
    """Yield those who have checkpoints: the servers, the members that have trained the most, and a stopped home."""
    own_id = organizer.own_peer_id(home)
    live = [each for each in await members.refresh(voters=True) if is_fresh(each, members.now())]
    live.sort(key=lambda each: -each.claims.work)
    peers = {each.peer_id: each for each in live if each.peer_id != own_id or home.is_running}

    async def ask(peer_id: str) -> Holder:
        if peer_id == own_id:
            return Holder(None, read_history(home, members.run_id, members.amendment.access))
        try:
            return Holder(peers[peer_id], (await fetch_report(members, peers[peer_id])).history)
        except (Unreachable, ProtocolError) as error:
            logger.warning("peer %s has not listed its checkpoints: %s", peer_id[:8], error)
            return Holder(peers[peer_id], RunHistory())

    servers = {each: await ask(each) for each in peers if members.is_auxiliary(each)}
    ranked = rank_servers({name: each.history for name, each in servers.items()})
    for peer_id in dict.fromkeys([*ranked, *peers, own_id]):
        holder = servers.get(peer_id) or await ask(peer_id)
        if holder.history.checkpoints:
            yield holder


async def deliver_order(members: MemberList, holder: Member) -> None:
    """Hand the latest rollback to the holder of its checkpoint, and wait until its record shows those weights.

    Raises:
        Unreachable: If that takes too long.
    """
    generation = members.amendment.generation
    with suppress(TimeoutError):
        async with asyncio.timeout(LOADING_S):
            while True:
                await members.amendments.synchronize(members.network, [holder])
                records = [each for each in await members.refresh(voters=True) if each.peer_id == holder.peer_id]
                if any(each.summary.generation == generation for each in records):
                    return
                await asyncio.sleep(POLL_S)
    raise Unreachable(
        "the rollback has been ordered, but the checkpoint's holder has not loaded it, and nobody trains until it has. "
        "If it is offline or has lost that checkpoint, roll back to another one from: peer run show"
    )
