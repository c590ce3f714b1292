"""Create runs, draft amendments, and sign them with the organizer's key (HOME/organizer.key)."""

import logging
import math
import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace

from peer.errors import ConfigError, suggest
from peer.net.identity import Identity
from peer.net.ports import prefer_port
from peer.net.tickets import PEER_ID
from peer.net.version_skew import describe_needed_release
from peer.run.access import MAX_BLOCKED, ORGANIZER, AccessList
from peer.run.amendment import (
    MAX_FORKS,
    MAX_PHASES,
    UNLIMITED_ROUNDS,
    Amendment,
    DataPhase,
    Decay,
    Fork,
    Rollback,
    next_version,
)
from peer.run.amendment_store import AmendmentStore
from peer.run.definition import Run
from peer.run.schedule import check_schedule
from peer.system import files, runtime
from peer.system.home import Home
from peer.system.units import quantity

PLACEHOLDER_VERSION = 1
"""Version of the amendment that a restored home uses until a peer sends the real one, which is always newer."""

MAX_SIGNED_BYTES = 1 << 20
"""Size of the largest amendment that a peer can send to another."""

SHORT_ID = 8
"""Number of characters in the abbreviated peer ids that appear in logs."""

logger = logging.getLogger(__name__)


def create_run[RunT: Run](run: RunT, home: str | os.PathLike[str], invitation_only: bool = False) -> RunT:
    """Sign a run with the organizer key that is stored in `home`.

    The organizer can then manage the run with `peer run invite`, `block`, `amend` and `rollback`. Repeated calls with
    the same arguments return the same run. Other peers join the run using its join link.

    Args:
        run: The run to sign.
        home: The organizer's home folder. A signing key is created in this folder if none exists yet.
        invitation_only: Whether to admit only the members that you invite with `peer run invite`.

    Returns:
        The signed run, which has a new id. Like the join link, it admits whoever has it.

    Raises:
        PeerError: If the run is invalid, or the home folder belongs to another run.

    Example:
        ```python
        run = peer.create_run(peer.Run("my-net", rounds=1000, round_seconds=60), "~/my-net")
        ```
    """
    folder = Home(os.fspath(home))
    folder.create()
    was_restored = folder.is_restored
    _explain_keys(folder)
    key = Identity.load(folder.path, folder.organizer_key.name)
    run = run.as_stored_in(folder).sign(key)
    run.check_home(folder)
    store = AmendmentStore(run, folder.amendment(run.run_id))
    if not store.current.version:
        access = _invitation_only(AccessList(), folder) if invitation_only else AccessList()
        first = Amendment(PLACEHOLDER_VERSION + 1, access, start_s=runtime.time())
        if was_restored:
            folder.expect_history()
            first = Amendment(PLACEHOLDER_VERSION, access)
        sign_and_save(store, first, key)
    elif invitation_only:
        require_invitations(folder, run)
    prefer_port(folder.path, run.run_id)
    return run.sign(key, store.current.start_s or 0.0)


def _explain_keys(home: Home) -> None:
    if not home.organizer_key.exists():
        logger.info(
            "back up organizer.key and identity.key in '%s'; with them, the same command resumes this run from the "
            "other peers after the loss of this disk",
            home.path,
        )
    elif not home.is_restored:
        logger.info("using your organizer key; if it has signed the same definition before, that run continues")
    else:
        logger.warning(
            "resuming from a restored organizer key. The weights and invitations return once another peer is "
            "connected; if this machine's address has changed, pass a live node's address with --bootstrap"
        )
        if not home.identity_key.exists():
            logger.warning(
                "identity.key was not restored, so this peer has a new id and address, and needs --bootstrap. If the "
                "run is invitation-only, then admit it with: peer run amend --invitation-only%s",
                home.option,
            )


def start_or_resume[RunT: Run](run: RunT, home: Home, invitation_only: bool) -> RunT:
    """Return the run that a home trains when its user has defined `run`.

    A new home becomes the organizer of an unsigned run. A home that already has a run with the same definition resumes
    that run, whoever its organizer is. In all other cases, `run` is returned unchanged.
    """
    if run.organizer:
        return run
    if not home.manifest.exists():
        if not home.organizer_key.exists():
            logger.info("starting a new run with you as its organizer; others must use the join link to train with you")
        return create_run(run, home.path, invitation_only)
    with suppress(ConfigError):  # reported when the run is stored
        if (stored := run.load(home.manifest)).definition_id == run.as_stored_in(home).run_id:
            return stored
    return run


def is_organizer(home: Home, run: Run) -> bool:
    """Return whether a home contains the organizer key of a run."""
    with suppress(ConfigError):
        return bool(organizer_key(home, run))
    return False


@contextmanager
def amendment_lock(home: Home) -> Iterator[None]:
    """Context manager that prevents several commands from amending a run from the same home folder concurrently."""
    with home.organizer_key.open("rb") as key:
        files.lock_file(key)
        yield


def organizer_key(home: Home, run: Run) -> Identity:
    """Return the run's organizer key.

    Raises:
        ConfigError: If the run has no organizer, or the key is not in the home folder.
    """
    if not run.organizer:
        raise ConfigError(
            f"run {run.run_id} ({run.name}) has no organizer; create a signed run: peer run new FILE. To manage a run "
            "that you have already started, omit --run"
        )
    if os.path.exists(home.organizer_key):
        key = Identity.load(home.path, home.organizer_key.name)
        if key.public_key.hex() == run.organizer:
            return key
    raise ConfigError(
        f"only the organizer of run {run.run_id} ({run.name}) can do this, but home '{home.path}' does not contain "
        "the run's key; set --home to the folder that contains organizer.key"
    )


def own_peer_id(home: Home) -> str:
    """Return the peer id stored in `home`, or an empty string if no identity has been created yet."""
    return Identity.load(home.path).peer_id if os.path.exists(home.identity_key) else ""


def resolve_peer_id(peer: str, known: Collection[str], names: Mapping[str, str]) -> str:
    """Return the full id of a peer that is given by its member's name, its id, or a unique prefix of a known id.

    Args:
        peer: What the user has typed.
        known: The ids that a prefix may stand for.
        names: The names of members, keyed by peer id.

    Raises:
        ConfigError: If `peer` does not identify exactly one peer.
    """
    if PEER_ID.fullmatch(peer):
        return peer
    named = [peer_id for peer_id, name in names.items() if name == peer]
    found = named or [each for each in known if each.startswith(peer) and len(peer) >= SHORT_ID]
    if len(found) == 1:
        return found[0]
    raise ConfigError(
        f"'{peer}' is not the name of one member, a peer id (32 letters and digits) or a unique prefix of a known id"
        f"{suggest(peer, list(names.values()))}; list them with: peer run show"
    )


def draft_amendment(run: Run, known: Amendment, confirmed: bool, start_over: bool) -> Amendment:
    """Return a copy of the newest known amendment, with its version number advanced.

    Args:
        run: The run to amend.
        known: The newest amendment that was loaded from the home folder or received from a peer.
        confirmed: Whether other peers have confirmed that `known` is the newest amendment. See `next_version`.
        start_over: Whether to start from the manifest if no amendment is known.

    Raises:
        ConfigError: If no amendment is known and `start_over` is not set, or if the copy would lose terms.
    """
    if known.is_partial:
        raise ConfigError(describe_needed_release(known.release or ""))
    if known.version <= PLACEHOLDER_VERSION and not start_over:
        raise ConfigError(
            f"the amendment of run {run.run_id} is not in this home, and no peer sent it, so nothing was changed; pass "
            "a node's address with --bootstrap. If the amendment is permanently lost, add --start-over, which discards "
            "all earlier changes, so that the shared link admits everyone again"
        )
    return replace(known, version=next_version(known.version, runtime.time(), confirmed))


def with_organizer(access: AccessList, home: Home) -> AccessList:
    """Return the access list with an invitation for the organizer's own peer, which runs in `home`."""
    return replace(access, invited={Identity.load(home.path).peer_id: ORGANIZER, **access.invited})


def _invitation_only(access: AccessList, home: Home) -> AccessList:
    return replace(with_organizer(access, home), is_invitation_only=True)


def require_invitations(home: Home, run: Run) -> None:
    """Make a run invitation-only in the organizer's home. The peer in that home passes the amendment on.

    Raises:
        ConfigError: If `home` lacks the organizer's key or the latest amendment.
    """
    key = organizer_key(home, run)
    with amendment_lock(home):
        store = AmendmentStore(run, home.amendment(run.run_id))
        access = _invitation_only(store.current.access, home)
        if access != store.current.access:
            draft = draft_amendment(run, store.current, confirmed=False, start_over=False)
            sign_and_save(store, replace(draft, access=access), key)


def sign_clock_error(home: Home, run: Run, error_s: float) -> None:
    """Sign that the organizer's clock has been ahead by some time, unless at least that much has been signed.

    Raises:
        ConfigError: If `home` lacks the organizer's key or the amendment, or if the amendment cannot be saved.
    """
    key = organizer_key(home, run)
    with amendment_lock(home):
        store = AmendmentStore(run, home.amendment(run.run_id))
        if error_s > (store.current.clock_error_s or 0.0) + 1:
            draft = draft_amendment(run, store.current, confirmed=False, start_over=False)
            sign_and_save(store, replace(draft, clock_error_s=error_s), key)


def sign_end(home: Home, run: Run, round: int, tokens: int, confirmed: bool) -> None:
    """Sign an amendment that ends the run with the round in progress, unless the run has ended already.

    Args:
        home: The organizer's home.
        run: The run to end.
        round: Number of completed rounds.
        tokens: The work in the model.
        confirmed: See `draft_amendment`.

    Raises:
        ConfigError: If `home` lacks the organizer's key or the amendment, or if the amendment cannot be saved.
    """
    key = organizer_key(home, run)
    with amendment_lock(home):
        store = AmendmentStore(run, home.amendment(run.run_id))
        if not run.has_ended(store.current, round, tokens):
            draft = draft_amendment(run, store.current, confirmed, start_over=False)
            decay = Decay(round, round + 1, run.lr_factor(draft, round, tokens))
            sign_and_save(store, replace(draft, decay=decay), key)


def with_blocked(access: AccessList, peers: Collection[str], is_blocked: bool) -> AccessList:
    """Return a copy of the access list in which the given peers are blocked or unblocked.

    Raises:
        ConfigError: If the access list would become too long.
    """
    blocked = access.blocked | set(peers) if is_blocked else access.blocked - set(peers)
    if len(blocked) > MAX_BLOCKED:
        raise ConfigError(f"at most {MAX_BLOCKED:,} peers can be blocked; use: peer run amend --invitation-only")
    return replace(access, blocked=blocked)


def with_rounds(draft: Amendment, run: Run, present: int, rounds: int) -> Amendment:
    """Return a copy of the draft with the total length of the run set to `rounds`.

    Any token budget or scheduled early finish is canceled. `present` is the current round of the run. If the warm-up
    and the decay do not fit into that length, as after an early finish, the learning rate decays from now on.

    Raises:
        ConfigError: If the run has already reached this length, or has not begun and would be too short.
    """
    if rounds <= present:
        raise ConfigError(
            f"the run is already at round {present}; set --rounds to a larger total, or end the run with --finish-in"
        )
    if run.tokens or check_schedule(run.schedule, rounds) is None:
        return replace(draft, rounds=rounds, tokens=None, decay=None)
    if not present:
        raise ConfigError(f"{rounds} rounds are too few for warm-up and decay; increase --rounds")
    planned = replace(draft, rounds=None, tokens=None, decay=None)
    return replace(planned, decay=Decay(present, rounds, run.lr_factor(planned, present, 0)))


def with_duration(draft: Amendment, run: Run, present: int, spent: int, added_s: float) -> Amendment:
    """Return a copy of the draft in which the run trains for `added_s` seconds longer, and has no token budget.

    A token budget counts as the time that it takes at the mean speed of the `present` rounds and `spent` tokens so far.

    Raises:
        ConfigError: If it is unknown how long the run's rounds or its budget take.
    """
    if run.round_seconds is None:
        raise ConfigError("the rounds of this run have a number of steps, not a duration; extend it with --rounds")
    if draft.budget(run.tokens) and not (present and spent):
        raise ConfigError("it is not known yet how long this run's token budget lasts; extend it with --tokens")
    end = max(present, run.expected_rounds(draft, present, spent))
    return with_rounds(draft, run, present, end + math.ceil(added_s / run.round_seconds))


def with_data(draft: Amendment, present: int, has_ended: bool, corpus: Sequence[str]) -> Amendment:
    """Return a copy of the draft with pinned sources for all rounds that begin after the `present` ones.

    Raises:
        ConfigError: If the data has been changed too often.
    """
    if len(draft.phases) >= MAX_PHASES:
        raise ConfigError(f"a run can change its data {MAX_PHASES} times; export it, and continue it with --init")
    is_under_way = present > 0 and not has_ended
    return replace(draft, phases=(*draft.phases, DataPhase(present + is_under_way, tuple(corpus))))


def with_tokens(draft: Amendment, spent: int, tokens: int) -> Amendment:
    """Return a copy of the draft in which the length of the run is limited only by a token budget.

    Raises:
        ConfigError: If the run has already consumed at least `tokens` tokens.
    """
    if tokens <= spent:
        raise ConfigError(f"the run has used {quantity(spent)} tokens; increase --tokens or use --finish-in")
    return replace(draft, rounds=UNLIMITED_ROUNDS, tokens=tokens, decay=None)


def with_finish(draft: Amendment, run: Run, present: int, rounds: int, tokens: int = 0) -> Amendment:
    """Schedule the run to end after `rounds` more rounds, counted from round `present`.

    The learning rate decays from the value that it has after `present` rounds and `tokens` tokens.

    Raises:
        ConfigError: If the run has not started, or is already scheduled to end earlier.
    """
    last, end = draft.last_round(run.rounds), present + rounds
    if not present:
        raise ConfigError("the current round is unknown; pass a node's address with --bootstrap, or use --rounds")
    if present >= last or end > (draft.rounds or run.rounds):
        raise ConfigError(f"the run is at round {present} and ends at round {last}; extend it with --rounds {end}")
    if run.has_ended(draft, present, tokens):
        raise ConfigError("the run has exhausted its token budget; extend it with --tokens")
    return replace(draft, decay=Decay(present, end, run.lr_factor(draft, present, tokens)))


def with_rollback(
    draft: Amendment, run: Run, round: int, sha256: str, donor: str = "", generation: int | None = None
) -> Amendment:
    """Request a rollback to a checkpoint of the peer `donor`, and cancel any early finish that began after it.

    `generation` is that of the checkpoint. By default, it is the latest one that has not abandoned that round.

    Raises:
        ConfigError: If the checkpoint is beyond the end of the run.
    """
    if round > (last := draft.last_round(run.rounds)):
        raise ConfigError(f"the checkpoint is from round {round}, but the run ends at round {last}; extend the run")
    decay = draft.decay if draft.decay and draft.decay.start <= round else None
    forks = (draft.rollback and draft.rollback.forks) or ()
    if generation is None:
        started = [each.generation for each in forks if each.round <= round]
        generation = max((each for each in started if not draft.has_abandoned(each, round)), default=0)
    forks = (*forks, Fork(draft.version, generation, round))[-MAX_FORKS:]
    return replace(draft, rollback=Rollback(draft.version, round, sha256, donor, forks), decay=decay)


def sign_and_save(store: AmendmentStore, amendment: Amendment, key: Identity) -> None:
    """Sign an amendment and save it in the home folder before it is sent to any peer.

    Raises:
        ConfigError: If a value is out of range, or the amendment is too large or cannot be saved.
    """
    if amendment.to_wire().ByteSize() > MAX_SIGNED_BYTES:
        raise ConfigError("the amendment would be too large to send, so nothing was changed; unblock some peers")
    if not store.sign(amendment, key):
        raise ConfigError("a value is out of range, so nothing was changed; see --help for the allowed values")
    try:
        store.save()
    except OSError as error:
        raise ConfigError(
            f"the amendment cannot be saved in this home ({error.strerror}), so nothing was changed; free some space "
            "on the disk, or make the home writable"
        ) from error
