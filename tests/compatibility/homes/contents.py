"""What the installed release reads from a home. The release that has written a home is the oracle for later ones."""

import hashlib
import json
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

import torch

from peer.lm.manifest import load_run
from peer.membership.quorum import Quorum
from peer.net.identity import Identity
from peer.replica.checkpoints import checkpoint, checkpoint_list
from peer.run.amendment_store import AmendmentStore
from peer.system.home import Home

_SUMMARY = ("round", "generation", "weights", "tokens", "init_hash", "work_weight")


def read_home(path: Path) -> Any:
    """Return the keys, the run, the amendment and all checkpoints of a home, as plain values."""
    home = Home(path)
    found: dict[str, Any] = {"keys": {each.name: Identity.load(path, each.name).peer_id for each in path.glob("*.key")}}
    if home.manifest.exists():
        run = load_run(home.manifest)
        amendment = AmendmentStore(run, home.amendment(run.run_id)).current
        folders = [*checkpoint_list.checkpoint_paths(home.checkpoints), *path.glob(home.rollback.name)]
        found |= {
            "run_id": run.run_id,
            "run": asdict(run),
            "amendment": asdict(amendment),
            "checkpoints": {
                each.name: _read_checkpoint(each, run.run_id, amendment.access.invited) for each in folders
            },
        }
    return json.loads(json.dumps(found, default=_to_plain))


def _read_checkpoint(path: Path, run_id: str, members: Mapping[str, str]) -> dict[str, Any]:
    state = checkpoint.read(path, run_id).state
    names = ("round", "step", "work", "tokens", "shard", "init_hash", "generation", "origin")
    found = {name: getattr(state, name) for name in (*names, "weights", "anchor", "inner", "fixed", "buffers")}
    extra = dict(state.extra)
    extra.pop("peer.final_model", None)  # The members in these homes have missed no success.
    if stored := extra.pop("peer.quorum", None):
        quorum = Quorum.from_state_dict(stored)
        voters = {
            name: _read_summary(each.summary) | {"presence": each.presence} for name, each in quorum.known.items()
        }
        found["quorum"] = {"secret": quorum.secret, "absent": quorum.absent, "voters": voters}
    if hasattr(state, "counter"):  # since 0.8.0
        found["work_of"] = {name: state.counter.work_of(peer_id) for peer_id, name in members.items()}
    return found | {"extra": extra, "validation": state.validation and asdict(state.validation)}


def _read_summary(summary: Any) -> dict[str, Any]:
    return {name: getattr(summary, name) for name in _SUMMARY} | {
        "validation": summary.validation and asdict(summary.validation),
        "fingerprint": summary.fingerprint and [summary.fingerprint.weights, summary.fingerprint.frozen],
        "stage": _name_stage(summary),
    }


def _name_stage(summary: Any) -> str:
    """Return the stage in the words of 0.9.0, before which a summary had flags."""
    if not hasattr(summary, "is_done"):
        return str(summary.stage.name.lower())
    if summary.is_final:
        return "final" if getattr(summary, "has_succeeded", False) else "unconfirmed"
    return "ended" if summary.is_done else "training"


def _to_plain(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        return f"{value.dtype} {list(value.shape)} {hashlib.sha256(value.numpy().tobytes()).hexdigest()[:16]}"
    return sorted(value)
