"""Change the terms of a run, such as its length and its learning rate."""

import json
import logging
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace

from peer import __version__
from peer.errors import ConfigError
from peer.net.records.member import Member
from peer.net.version import satisfies
from peer.organizing.progress import present_round, present_tokens
from peer.organizing.session import Session
from peer.run import organizer
from peer.run.amendment import Amendment
from peer.run.definition import Run
from peer.system.installation import installer_command
from peer.system.units import counted

MAX_LR_INCREASE, MAX_USUAL_LR = 3.0, 0.1
"""A new learning rate causes a warning above this multiple of the run's, or above this value if that is unknown."""

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class Terms:
    """The options of `peer run amend`. What is None stays as it is. `corpus` has pinned sources."""

    rounds: int | None = None
    tokens: int | None = None
    finish_in: int | None = None
    lr: float | None = None
    max_speed: float | None = None
    clock_error_s: float | None = None
    invitation_only: bool | None = None
    duration_s: float | None = None
    corpus: tuple[str, ...] | None = None


def amend(session: Session, terms: Terms, start_over: bool = False) -> None:
    """Sign and publish new terms."""
    run = session.run
    home = session.home

    def revise(old: Amendment, connected: Sequence[Member]) -> Amendment:
        present = present_round(home, run, old, connected, strict=bool(terms.finish_in))
        spent = present_tokens(home, present, connected)
        new = with_lr(old, run, terms.lr)
        if terms.tokens:
            new = organizer.with_tokens(new, spent, terms.tokens)
        if terms.rounds:
            new = organizer.with_rounds(new, run, present, terms.rounds)
        if terms.duration_s:
            new = organizer.with_duration(new, run, present, spent, terms.duration_s)
        if terms.corpus:
            new = organizer.with_data(new, present, run.has_ended(old, present, spent), terms.corpus)
        if terms.finish_in:
            new = organizer.with_finish(new, run, present, terms.finish_in, spent)
        if terms.max_speed:
            new = replace(new, max_speed=terms.max_speed)
        if terms.clock_error_s:
            new = replace(new, clock_error_s=terms.clock_error_s)
        if terms.invitation_only is not None:
            access = replace(organizer.with_organizer(old.access, home), is_invitation_only=terms.invitation_only)
            new = replace(new, access=access)
            if excluded := sum(access.check(each.peer_id) is not None for each in connected):
                session.say(f"{counted(excluded, 'connected peer')} will need a link from: peer run invite NAME")
            if access.blocked and not terms.invitation_only:
                session.say("Blocked peers and revoked members can now return with the shared link and a new id.")
        before, after = (f"{run.lr_factor(each, present, spent):.0%}" for each in (old, new))
        if after != before:
            session.say(f"The learning rate at round {present} is now {after} of its peak (was {before}).")
        return new

    session.publish(revise, start_over)


def announce_release(session: Session, release: str, start_over: bool = False) -> None:
    """Sign and publish the version of peerloom that the run needs.

    Raises:
        ConfigError: If `release` is no version number.
    """
    if not re.fullmatch(r"[0-9]{1,4}\.[0-9]{1,4}\.[0-9]{1,4}(\.dev[0-9]{1,4})?", release):
        raise ConfigError(f"{release[:40]!r} is not a version of peerloom; write it like {__version__}")

    def revise(old: Amendment, connected: Sequence[Member]) -> Amendment:
        others = sum(not satisfies(each.version.release, release) for each in connected)
        session.say(
            f"Peers of other versions ({others} of {len(connected)} connected) will save, stop and show the command "
            f"that installs this one: {installer_command(release=release)}"
        )
        if old.access.auxiliary_addresses:
            session.say(
                "A server of another version pauses until you have upgraded and restarted it, so do that next: "
                f"{installer_command('auxiliary', release=release)}"
            )
        else:
            session.say("Absent members learn of this only from another peer, so keep an upgraded one online.")
        return replace(old, release=release)

    session.publish(revise, start_over, "Version announced")


def with_lr(old: Amendment, run: Run, lr: float | None) -> Amendment:
    """Return an amendment with a new peak learning rate if one is given, and warn if it is far above the run's."""
    if lr is None:
        return old
    match json.loads(run.canonical()):
        case {"task": {"inner": {"lr": float(original)}}} if original > 0:
            is_high = lr > MAX_LR_INCREASE * original
            comparison = f"{lr / original:,.0f} times the run's original {original:g}"
        case _:  # Only the training script knows its rate.
            is_high = lr > MAX_USUAL_LR
            comparison = "unusually high"
    if is_high:
        logger.warning(
            f"a peak learning rate of {lr:g} is {comparison}, so training may diverge. If that is a mistake, set "
            "another --lr at once; if the loss has already risen, do so with: peer run rollback best --lr RATE"
        )
    return replace(old, lr=lr)
