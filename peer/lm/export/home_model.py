"""Decide whether a home's latest checkpoint is the model of its run, which may have gone on without that home."""

from dataclasses import replace

from peer.errors import Unreachable
from peer.lm.export.loading import has_had_company, summarize_checkpoint
from peer.lm.export.swarm_weights import holds_final_model
from peer.membership.final_model import find_standing
from peer.membership.member_list import MemberList
from peer.monitoring.status import TRAINING_STATES, read_status
from peer.net.base import Network
from peer.net.client import ClientOptions, client_session
from peer.net.records.liveness import is_fresh
from peer.progress.stage import Standing
from peer.replica.checkpoints import checkpoint
from peer.replica.checkpoints.checkpoint import LoadedCheckpoint
from peer.run.access import ORGANIZER
from peer.run.amendment import Amendment
from peer.run.amendment_store import AmendmentStore
from peer.run.definition import Run
from peer.statesync.offline_models import find_offline_model
from peer.system.home import Home
from peer.system.progress import activity


def has_model_of_run(home: Home, run: Run, options: ClientOptions) -> bool:
    """Return whether the latest checkpoint is the run's model, or False if that has to be downloaded.

    The run is asked unless the home's peer is taking part in it. This also updates the home's amendment.

    Raises:
        Unreachable: If the home may be behind, and no peer that is online is ahead of it.
    """
    store = AmendmentStore(run, home.amendment(run.run_id))
    saved = checkpoint.load(home.path, run.run_id, checkpoint.MODEL_PARTS)
    if saved is None:
        return not options.bootstraps
    if _is_taking_part(home) and saved.state.generation == store.current.generation:
        return True

    async def ask(network: Network) -> bool:
        return await compare_with_run(home, saved, MemberList(network, run, store, is_client=True))

    if not options.bootstraps:
        return _check_without_peers(home, saved, run, store.current)
    with activity("asking the run for its latest model"):
        return client_session(replace(options, may_be_offline=True), ask)


async def compare_with_run(home: Home, saved: LoadedCheckpoint, members: MemberList) -> bool:
    """Compare a checkpoint with the members' records. See `has_model_of_run`."""
    await members.refresh_amendment()
    live = await members.refresh(voters=True)
    holder = home.holder()
    # A peer that was killed has published more work than it has saved, and nobody can serve that.
    absent = [each for each in await members.find_last_records() if not holder or each.peer_id != holder.peer_id]
    records = list({each.peer_id: each for each in (*absent, *live) if members.is_current(each)}.values())
    own = summarize_checkpoint(saved)
    if finishers := members.select_finishers(records):
        return members.is_finisher(own) and holds_final_model(saved.state, finishers)
    if members.is_finisher(own) or not records:
        return _check_without_peers(home, saved, members.definition, members.amendment)
    online = [each for each in live if members.is_current(each) and is_fresh(each, members.now())]
    if any((each.summary.generation, each.summary.tokens) > (own.generation, own.tokens) for each in online):
        return False
    if further := find_offline_model(records, [own]):
        name = members.amendment.access.invited.get(further.peer_id, f"peer {further.peer_id[:8]}")
        raise Unreachable(f"{name} is offline with a model of round {further.round}; ask them to come online")
    return True


def _is_taking_part(home: Home) -> bool:
    """Return whether the home's peer is running with the swarm's model, which it saves whenever it adopts one."""
    if not home.is_running:
        return False
    status = read_status(home)
    return status.state in (*TRAINING_STATES, "finishing", "serving") and "further-model-offline" not in status.alarms


def _check_without_peers(home: Home, saved: LoadedCheckpoint, run: Run, amendment: Amendment) -> bool:
    """Return True if the run has ended on a checkpoint, or if nobody else has ever taken part.

    Raises:
        Unreachable: Otherwise.
    """
    state = saved.state
    if find_standing(summarize_checkpoint(saved), run, amendment) is Standing.FINAL:
        return True
    if state.generation != amendment.generation:
        raise Unreachable("the run has been rolled back, and no peer with that model is online")
    if has_had_company(saved) or home.joined.exists() or set(amendment.access.invited.values()) - {ORGANIZER}:
        raise Unreachable("the run may have gone on without this home, and no other peer is online")
    return True
