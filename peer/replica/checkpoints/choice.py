"""Show a run's checkpoints to its organizer, and choose the one to which the run is rolled back.

A loss says nothing about the count, and a round's number can be reached several times. Whenever a name could stand for
a spoiled checkpoint, it is therefore refused, and the message names the alternatives.
"""

from collections.abc import Collection, Sequence
from datetime import UTC, datetime

from peer.errors import ConfigError
from peer.replica.checkpoints.history import OTHERS, CheckpointSummary, RunHistory
from peer.run.access import AccessList
from peer.run.amendment import Amendment
from peer.system.units import align, quantity

CHECKPOINT_COLUMNS = ("checkpoint", "saved (UTC)", "loss", "count", "added since the previous one")

MAX_SHOWN = 5
"""Number of members in a row of the table, besides those that are blocked or in doubt."""


def choose_checkpoint(history: RunHistory, name: str, access: AccessList) -> CheckpointSummary:
    """Return the checkpoint for a `CheckpointSummary.name`, for "best" or "latest", or for a round's number.

    `history` is a result of `RunHistory.after_rollbacks`.

    Raises:
        ConfigError: If there is no such checkpoint, or if only the organizer can tell whether it is the right one.
    """
    checkpoints = history.checkpoints
    if named := [each for each in checkpoints if each.name == name]:
        return named[0]
    if name == "best":
        found = _find_best(checkpoints, access)
    elif name == "latest":
        found = list(checkpoints[-1:])
    else:
        found = [each for each in checkpoints if str(each.round) == name]
        found = [each for each in found if not each.is_abandoned] or found
    if not found and name == "best":
        raise _refuse("there is no checkpoint that has been saved with its loss and is free of doubt", history, access)
    if not found:
        raise _refuse(f"there is no checkpoint '{name}'", history, access)
    if len(found) > 1:
        raise _refuse(f"round {name} has {len(found)} different checkpoints", history, access)
    (chosen,) = found
    if chosen.is_abandoned:
        raise _refuse(f"'{name}' is checkpoint {chosen.name}, which a rollback has abandoned", history, access)
    if chosen.suspects:
        doubt = f"it counts more work for {_name_all(chosen.suspects, access)} than their speed explains"
        raise _refuse(f"'{name}' is checkpoint {chosen.name}, but {doubt}", history, access)
    if name == "best" and (blocked := _find_unexplained_blocks(history, chosen, access)):
        doubt = f"the blocked {_name_all(blocked, access)} may have falsified its count or its loss"
        raise _refuse(f"'best' is checkpoint {chosen.name}, but {doubt}", history, access)
    return chosen


def _find_best(checkpoints: Sequence[CheckpointSummary], access: AccessList) -> list[CheckpointSummary]:
    """Return the checkpoint of the latest series with the lowest loss, unless a blocked member has raised its count."""
    usable = [each for each in checkpoints if not (each.is_abandoned or access.blocked.intersection(each.suspects))]
    losses = [(each.validation, each) for each in usable if each.validation and each.is_measured]
    if not losses:
        return []
    latest = losses[-1][0].dataset, losses[-1][1].generation
    series = [pair for pair in losses if (pair[0].dataset, pair[1].generation) == latest]
    return [min(series, key=lambda pair: pair[0].loss)[1]]


def _find_unexplained_blocks(history: RunHistory, chosen: CheckpointSummary, access: AccessList) -> set[str]:
    """Return the blocked members that have taken part before a checkpoint, and whose lie has no known beginning."""
    earlier = history.checkpoints[: history.checkpoints.index(chosen) + 1]
    involved = {peer_id for each in earlier if not each.is_abandoned for peer_id in each.added}
    involved |= access.auxiliaries.keys()
    return (involved & access.blocked) - {each.peer_id for each in history.jumps}


def _refuse(problem: str, history: RunHistory, access: AccessList) -> ConfigError:
    if not history.checkpoints:
        return ConfigError(f"{problem}; no checkpoints have been saved yet")
    rows = [CHECKPOINT_COLUMNS, *checkpoint_rows(history, access)]
    table = "\n".join(f"  {line}" for line in align(rows))
    return ConfigError(f"{problem}; choose one of these by its name:\n{table}")


def checkpoint_rows(history: RunHistory, access: AccessList) -> list[tuple[str, ...]]:
    """Return the `CHECKPOINT_COLUMNS` of each checkpoint, starting with the newest."""
    ordered = sorted(history.checkpoints, key=lambda each: not each.is_abandoned)
    datasets = [each.validation.dataset for each in ordered if each.validation]
    return [
        (
            each.name + (" (abandoned)" if each.is_abandoned else ""),
            _format_time(each.time_s),
            _format_loss(each, datasets[-1] if datasets else ""),
            quantity(each.tokens) + (" (in doubt)" if each.suspects else ""),
            _format_added(each, access),
        )
        for each in reversed(history.checkpoints)
    ]


def describe_jumps(history: RunHistory, amendment: Amendment) -> list[str]:
    """Return a sentence for each member whose count has jumped since the last rollback."""
    clean = [each for each in history.checkpoints if not (each.suspects or each.is_abandoned)]
    advice = f"; the last checkpoint without doubt is {clean[-1].name}" if clean else ""
    return [
        f"by round {each.round} ({_format_time(each.time_s)} UTC), the count of "
        f"{_name(each.peer_id, amendment.access)} had risen from {quantity(each.clean_work)} to {quantity(each.work)}, "
        f"which their speed does not explain{advice}"
        for each in history.jumps
        if each.generation == amendment.generation
    ]


def _format_time(time_s: float) -> str:
    return f"{datetime.fromtimestamp(time_s, UTC):%b %d %H:%M}"


def _format_loss(checkpoint: CheckpointSummary, dataset: str) -> str:
    if (validation := checkpoint.validation) is None:
        return "-"
    round = "" if validation.round == checkpoint.round else f" at round {validation.round}"
    data = "" if validation.dataset == dataset else " (other data)"
    return f"{'' if checkpoint.is_measured else '~'}{validation.loss:.4f}{round}{data}"


def _format_added(checkpoint: CheckpointSummary, access: AccessList) -> str:
    added = checkpoint.added
    ranked = sorted(added.keys() - {OTHERS}, key=lambda each: (-added[each], each))
    notable = access.blocked.union(checkpoint.suspects)
    shown = [each for rank, each in enumerate(ranked) if rank < MAX_SHOWN or each in notable]
    parts = [f"{_name(each, access)} {quantity(added[each])}" for each in shown]
    if rest := sum(added.values()) - sum(added[each] for each in shown):
        parts.append(f"others {quantity(rest)}")
    return ", ".join(parts) or "-"


def _name(peer_id: str, access: AccessList) -> str:
    return access.invited.get(peer_id) or peer_id[:8]


def _name_all(peer_ids: Collection[str], access: AccessList) -> str:
    return " and ".join(sorted(_name(each, access) for each in peer_ids))
