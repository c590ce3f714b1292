"""Formats a history for a reader."""

import hashlib
import re
from collections.abc import Iterator

from peer.events import EventRecord
from tests.histories.history import History

_FORMATS = {
    "start": "starts training at round {round} ({how})",
    "activity": "phase {phase}, {peers} other peers",
    "round": "round {round} of {rounds}: {steps} steps, loss {loss}, {exchanges} exchanges so far",
    "alarm": "alarm '{what}' {on}: {detail}",
    "state-sync": "has downloaded round {round} from {donor}",
    "state-decision": "replaced: {replaced}, by {source} ({reason}), now at round {round}: {detail}",
    "amendment": "applies the amendment: {detail}",
    "pause": "pauses at round {round} ({reason})",
    "resume": "resumes at round {round}",
    "stop": "leaves ({reason}, {verdict}): {detail}",
}

_VERBOSE_FORMATS = {
    "exchange": "exchange with {partner}: {slices} slices, weight {weight}, delta {delta_norm}",
    "skip": "{outcome} with {partner} ({reason}): {detail}",
    "validation": "validation loss {loss}",
    "checkpoint": "checkpoint of round {round}",
}


def format_history(history: History, verbose: bool = False) -> Iterator[str]:
    """Yield the plan, the timeline and the final models. If `verbose`, include every exchange and checkpoint."""
    plan = history.plan
    run = plan.run
    yield f"seed {plan.seed}: {run.rounds} rounds of {plan.round_s:g} s, {run.inner_steps=}, {run.tokens=}"
    yield f"  {plan.has_organizer=}, {plan.validation=}, {plan.share_frozen=}"
    yield from (f"  {each}" for each in (run.exchange, plan.task, *plan.machines))
    formats = _FORMATS | _VERBOSE_FORMATS if verbose else _FORMATS
    for time_s, who, kind, content in history.timeline:
        if isinstance(content, str) or content["event"] in formats:
            text = content if isinstance(content, str) else _format_event(formats[content["event"]], content)
            mark = {"fault": "!!", "process": "=="}.get(kind, "")
            yield f"{time_s:8.2f}  {who:<5} {mark:2} {_anonymize(history, text)}"
    ended = [(life, life.model) for life in history.lives if life.model is not None]
    for life, model in ended:
        distances = ", ".join(f"{other.name} {plan.task.divergence(model, theirs):.1%}" for other, theirs in ended)
        yield f"{life.name}: one model: {life.is_one_model}, progress {plan.task.progress(model):.2f}; from {distances}"
    yield f"digest of all events and messages: {digest(history)}"


def digest(history: History) -> str:
    """Return a hash of the complete timeline, apart from the process id and the temporary folder."""
    text = re.sub(r"'pid': \d+", "", _anonymize(history, repr(history.timeline)))
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def _anonymize(history: History, text: str) -> str:
    """Replace peer ids by names, and remove the temporary folder from paths."""
    for life in (*history.lives, *history.auxiliary_lives, *history.intruder_lives):
        text = text.replace(life.peer_id, life.peer_id[:8]).replace(
            life.peer_id[:8], history.plan.machines[life.peer].name
        )
    return re.sub(r"/[^\s'\"]*/history-\w+/", "", text)


def _format_event(template: str, record: EventRecord) -> str:
    return template.format(**{key: f"{each:.3g}" if isinstance(each, float) else each for key, each in record.items()})
