"""What the organizer of a run does: create it, and draft and sign amendments. The key is HOME/organizer.key."""

from __future__ import annotations

import fcntl
import logging
import os
import re
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from statistics import median_low

from peer.config.run import Manifest
from peer.core.allowlist import MAX_LISTED_PEERS, AccessRules
from peer.core.amendment import Amendment, Decay, Rollback, next_version
from peer.errors import ConfigError
from peer.identity import Identity
from peer.membership.amendment_store import AmendmentStore
from peer.optim.inner import amended_lr_factor, check_schedule
from peer.storage.home import Home

logger = logging.getLogger(__name__)

SHORT_ID = 8
"""Letters by which logs name a peer."""

_PEER_ID = re.compile("[a-z2-7]{32}")


def create_run(home: Home, run: Manifest, closed: bool) -> Manifest:
    """Return a run as one of this home's organizer, whose key is made if there is none; raises `ConfigError`.

    The run begins with `first_amendment`, so that an amendment that is missing later is known to be lost.
    """
    home.create()
    if os.path.exists(home.manifest):
        owner = Manifest.load(home.manifest)
        raise ConfigError(
            f"home '{home.path}' belongs to run {owner.run_id} ({owner.name}); give the new run a folder of its own "
            "with --home"
        )
    key = Identity.load(home.path, home.organizer_key.name)
    run = run.sign(key, closed)
    store = AmendmentStore(run, home.amendment(run.run_id))
    if not store.current.version:
        # Version 1: creating the same run again from a copy of the key must not undo its amendments.
        sign_and_save(store, first_amendment(home, run), key)
    return run


def first_amendment(home: Home, run: Manifest) -> Amendment:
    """Return an amendment that changes nothing, except that it invites this home's peer to a closed run."""
    return Amendment(1, AccessRules(frozenset([Identity.load(home.path).peer_id] if run.closed else [])))


@contextmanager
def amendment_lock(home: Home) -> Iterator[None]:
    """Serialize the commands that amend a run from this home, so that each builds on the previous one."""
    with home.organizer_key.open("rb") as key:  # the kernel lets go of the lock when the process ends
        try:
            fcntl.flock(key, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            logger.info("another command is amending the run; this one waits for it")
            fcntl.flock(key, fcntl.LOCK_EX)
        yield


def organizer_key(home: Home, run: Manifest) -> Identity:
    """Return the key by which a run is organized; raises `ConfigError` when it isn't in this home."""
    if not run.organizer:
        raise ConfigError(f"run {run.run_id} ({run.name}) has no organizer; begin one that has with: peer run new FILE")
    if os.path.exists(home.organizer_key):
        key = Identity.load(home.path, home.organizer_key.name)
        if key.public_key.hex() == run.organizer:
            return key
    raise ConfigError(
        f"the key of run {run.run_id} ({run.name}) is not in home '{home.path}'; only its organizer can do this: name "
        "the folder that has organizer.key with --home"
    )


def resolve_peer_id(peer: str, known: Collection[str]) -> str:
    """Return the id of a peer that somebody has named, for one that is known by its beginning; raises `ConfigError`."""
    if _PEER_ID.fullmatch(peer):
        return peer
    found = [each for each in known if each.startswith(peer)] if len(peer) >= SHORT_ID else []
    if len(found) == 1:
        return found[0]
    raise ConfigError(
        f"'{peer}' is no peer id, which has 32 letters and digits, nor the beginning of one that is there; list them "
        "with: peer run members"
    )


def draft_amendment(home: Home, run: Manifest, known: Amendment, confirmed: bool, reset: bool) -> Amendment:
    """Return the known amendment with the next version.

    Args:
        home: The organizer's home.
        run: The run.
        known: The newest amendment that the home or a peer had.
        confirmed: See `next_version`.
        reset: Whether to start from the manifest if no amendment is known.

    Raises:
        ConfigError: If no amendment is known and `reset` is not set.
    """
    if not known.version and not reset:
        raise ConfigError(
            f"the amendment of run {run.run_id} is not in this home, and no peer gave it, so nothing is changed; name "
            "a node of the swarm with --bootstrap. Only if no peer has it any more, add --start-over, which discards "
            "the access list and all other earlier changes"
        )
    base = known if known.version else first_amendment(home, run)
    return replace(base, version=next_version(known.version, time.time(), confirmed))


def with_access(draft: Amendment, run: Manifest, peers: Collection[str], invite: bool) -> Amendment:
    """Invite or block peers; raises `ConfigError` if the access list becomes too long."""
    listed = draft.access.peers | set(peers) if invite == run.closed else draft.access.peers - set(peers)
    if len(listed) > MAX_LISTED_PEERS:
        raise ConfigError(f"the access list would have {len(listed)} peers, more than {MAX_LISTED_PEERS}; remove some")
    return replace(draft, access=AccessRules(listed))


def with_rounds(draft: Amendment, run: Manifest, present: int, rounds: int) -> Amendment:
    """Set the length of a run that is at round `present`, and cancel an early finish.

    Raises:
        ConfigError: If these rounds are done already, or are too few for the schedule.
    """
    if rounds <= present:
        raise ConfigError(
            f"the run is at round {present} already; give --rounds a larger total, or end the run with --finish-in"
        )
    if check_schedule(run.schedule, rounds) is not None:
        raise ConfigError(f"{rounds} rounds are too few for the run's warm-up and decay; give more, or use --finish-in")
    return replace(draft, rounds=rounds, decay=None)


def with_finish(draft: Amendment, run: Manifest, present: int, rounds: int) -> Amendment:
    """End a run `rounds` rounds after round `present`, decaying from the learning rate that it has there.

    Raises:
        ConfigError: If the run has not begun, or would end earlier anyway.
    """
    last, end = draft.last_round(run.rounds), present + rounds
    if not present:
        raise ConfigError("no finished round is known; name a node of the swarm with --bootstrap, or use --rounds")
    if present >= last or end > (draft.rounds or run.rounds):
        raise ConfigError(f"the run is at round {present} and ends at round {last}; extend it with --rounds {end}")
    return replace(draft, decay=Decay(present, end, amended_lr_factor(run.schedule, run.rounds, draft, present)))


def with_rollback(draft: Amendment, run: Manifest, round: int, sha256: str) -> Amendment:
    """Order a rollback to a checkpoint, and cancel an early finish that began after it.

    Raises:
        ConfigError: If the checkpoint is beyond the end of the run.
    """
    if round > (last := draft.last_round(run.rounds)):
        raise ConfigError(f"the checkpoint is of round {round}, but the run ends at {last}; extend the run first")
    decay = draft.decay if draft.decay and draft.decay.start <= round else None
    return replace(draft, rollback=Rollback(draft.version, round, sha256), decay=decay)


def agreed_round(rounds: Sequence[int], max_lag: int) -> int | None:
    """Return the median of claimed rounds if a strict majority is within `max_lag` of it, else None."""
    median = median_low(rounds or [0])
    return median if 2 * sum(abs(each - median) <= max_lag for each in rounds) > len(rounds) else None


def sign_and_save(store: AmendmentStore, amendment: Amendment, key: Identity) -> None:
    """Sign an amendment and save it in the home, before any peer sees it; raises `ConfigError`."""
    if not store.sign(amendment, key):
        raise ConfigError("a value is out of range, so nothing is changed; see --help")
    try:
        store.save()
    except OSError as error:
        raise ConfigError(
            f"the amendment cannot be kept in this home ({error.strerror}), so nothing is changed; free some space "
            "there, or make it writable"
        ) from error
