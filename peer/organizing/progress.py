"""How far a run has come, as the organizer's commands see it from a home and the peers that they reach."""

from collections.abc import Sequence
from contextlib import suppress
from statistics import median_high, median_low

from peer.errors import ConfigError
from peer.membership.quorum import find_majority
from peer.monitoring.status import read_status
from peer.net.records.member import Member
from peer.progress.token_count import tokens_at_round
from peer.replica.checkpoints import checkpoint_list
from peer.run.amendment import Amendment
from peer.run.definition import Run
from peer.system.home import Home


def present_round(home: Home, run: Run, amendment: Amendment, connected: Sequence[Member], strict: bool) -> int:
    """Return the swarm's current round.

    If the peer in `home` is training, the others can raise its round by up to `max_lag`, because it would not catch up
    on a smaller gap. Otherwise, the members that are online vote together with its latest checkpoint. Without a
    majority, the round of that checkpoint is returned.

    Raises:
        ConfigError: If there is no majority and `strict` is set.
    """
    saved, rollback = checkpoint_list.newest(home.path), amendment.rollback
    if rollback and (saved is None or saved.generation < rollback.generation):
        current = [each for each in connected if each.summary.generation == rollback.generation]
        if not current and (connected or saved or home.rollback.exists()):
            return rollback.round  # Nobody is known to have followed the order yet.
        saved = None
        connected = current
    rounds = {each.peer_id: each.round for each in connected if amendment.access.check(each.peer_id) is None}
    if home.is_running and (status := read_status(home)).started and not status.paused:
        return min(max(status.round, median_high(rounds.values() or [0])), status.round + run.exchange.max_lag)
    rounds |= {"": saved.round} if saved else {}
    vote = find_majority(rounds, run.limits.are_near)
    if vote.is_majority:
        return median_low(rounds[each] for each in vote.holders)
    if strict and rounds and not (saved and all(run.limits.are_near(saved.round, each) for each in rounds.values())):
        raise ConfigError(
            f"the current round is ambiguous: this home and the peers report rounds {min(rounds.values())} to "
            f"{max(rounds.values())} ({vote.reason}); try again while the local peer is training; {home.start_advice}"
        )
    return saved.round if saved else 0


def present_tokens(home: Home, round: int, connected: Sequence[Member]) -> int:
    """Return the number of tokens that the swarm has trained on up to a given round.

    The token count reported by the peer in `home` is used if it is available. Otherwise, the count is the median of the
    estimates from the latest checkpoint and the connected members.
    """
    with suppress(ConfigError):  # raised if no peer has run in this home
        if (status := read_status(home)).round == round and status.swarm_tokens:
            return status.swarm_tokens
    states = [checkpoint_list.newest(home.path), *(member.summary for member in connected)]
    generation = max((each.generation for each in states if each), default=0)
    return tokens_at_round(
        round, [(each.round, each.tokens) for each in states if each and each.generation == generation]
    )
