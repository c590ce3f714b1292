"""List and verify the checkpoints of a home without loading torch. The module `checkpoint` describes their files."""

import hashlib
import os
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from peer.errors import ConfigError
from peer.progress.validation import TOLERANCE, Validation, with_margin
from peer.replica.checkpoints import retention
from peer.system import formats

WEIGHTS, OPTIMIZER, ABOUT = "weights.safetensors", "optimizer.safetensors", "state.json"
MANAGED = ".managed"

IsAbandoned = Callable[[int, int], bool]
"""See `Amendment.has_abandoned`."""

_NAME = re.compile(r"round-\d{8,}-step-\d{8,}-save-(\d{8,})")


@dataclass(frozen=True, kw_only=True)
class CheckpointEntry(retention.CheckpointInfo):
    """Description of a checkpoint on disk.

    Attributes:
        sha256: Hexadecimal digest of the weights file.
        managed: Whether the retention policy may delete the checkpoint. False if the user has added or renamed it.
    """

    path: Path
    run_id: str
    round: int
    step: int
    tokens: int
    sha256: str
    managed: bool


class DamagedCheckpoint(ConfigError):
    """Raised when a checkpoint cannot be read.

    Attributes:
        problem: The error message without the suggested remedy.
    """

    def __init__(self, path: Path, reason: str) -> None:
        self.problem = f"checkpoint '{path}' cannot be read ({reason})"
        super().__init__(f"{self.problem}; choose another checkpoint")


def checkpoint_paths(folder: Path) -> list[Path]:
    """Return the paths of all checkpoints, most recently written first. Renamed checkpoints are listed last."""
    found = [path for path in folder.glob("[!.]*") if _NAME.fullmatch(path.name) or os.path.exists(path / ABOUT)]
    return sorted(found, key=lambda path: (save_number(path), path), reverse=True)


def entries(home: Path) -> list[CheckpointEntry]:
    """Return all complete checkpoints, most recently written first, without reading their tensors."""
    return [entry for path in checkpoint_paths(home / "checkpoints") if (entry := find_entry(path))]


def unreadable_paths(home: Path) -> list[Path]:
    """Return the checkpoints that `entries` omits because they are damaged or use an unsupported format."""
    return [path for path in checkpoint_paths(home / "checkpoints") if not find_entry(path) and path.exists()]


def managed_entries(home: Path, run_id: str, is_abandoned: IsAbandoned | None = None) -> list[CheckpointEntry]:
    """Return the checkpoints that belong to the given run and are subject to the retention policy."""
    found = [entry for entry in entries(home) if entry.managed and entry.run_id == run_id]
    if is_abandoned is None:
        return found
    return [replace(entry, is_abandoned=is_abandoned(entry.generation, entry.round)) for entry in found]


def newest(home: Path) -> CheckpointEntry | None:
    """Return the checkpoint to resume from, or None if there are no checkpoints. No tensors are read."""
    return min(entries(home), key=is_copy, default=None)


def clearly_better(home: Path, run_id: str, validation: Validation | None) -> CheckpointEntry | None:
    """Return the best checkpoint if its loss is clearly lower than that of `validation`, on the same data."""
    entry = retention.current_best(managed_entries(home, run_id))
    best = entry.validation if entry else None
    if best is None or validation is None or best.dataset != validation.dataset:
        return None
    return entry if validation.loss > with_margin(best.loss, TOLERANCE) else None


def select(home: Path, name: str) -> CheckpointEntry:
    """Look up a checkpoint by name.

    Args:
        home: The peer's home folder.
        name: "latest", "best", "replaced", a round number, a folder in HOME/checkpoints, or the path of a checkpoint
            folder. If several checkpoints match, the most recently written one is returned.

    Raises:
        ConfigError: If no checkpoint matches. The message lists the available checkpoints.
    """
    found = entries(home)
    named = {
        "latest": min(found, key=is_copy, default=None),
        "best": retention.current_best(found),
        "replaced": next((entry for entry in found if entry.kind == "replaced"), None),
        **{str(entry.round): entry for entry in reversed(found)},
    }
    if entry := named.get(name):
        return entry
    for path in (home / "checkpoints" / name, Path(os.path.expanduser(name))):
        if os.path.exists(path / ABOUT):
            return _describe_entry(path)
    choices = ", ".join(key for key, entry in named.items() if entry)
    advice = f"choose one of: {choices}" if choices else "no checkpoints have been saved yet"
    raise ConfigError(f"there is no checkpoint '{name}' in home '{home}'; {advice}")


def describe(path: Path) -> dict[str, Any]:
    """Return the content of a checkpoint's state.json, in the current format.

    Raises:
        DamagedCheckpoint: If the file cannot be read.
        UnknownFormat: If this version of peerloom does not know its format.
    """
    try:
        return formats.CHECKPOINT.read(path / ABOUT)
    except OSError as error:
        raise DamagedCheckpoint(path, f"{ABOUT}: {error.strerror}") from error
    except ValueError as error:
        raise DamagedCheckpoint(path, f"{ABOUT} is damaged") from error


def save_number(path: Path) -> int:
    """Return the save counter in the name of a checkpoint, or 0 if it has been renamed."""
    return int(match[1]) if (match := _NAME.fullmatch(path.name)) else 0


def is_copy(entry: CheckpointEntry | None) -> bool:
    """Return whether a checkpoint is a "best" or "replaced" copy of the weights, rather than a regular checkpoint.

    As a sort key, this function puts the regular checkpoints first, which are preferred for resuming.
    """
    return entry is not None and entry.kind != "regular"


def find_entry(path: Path) -> CheckpointEntry | None:
    """Return the description of a checkpoint, or None if it cannot be read."""
    try:
        return _describe_entry(path)
    except ConfigError:
        return None


def _describe_entry(path: Path) -> CheckpointEntry:
    metadata = describe(path)
    optimizer_bytes = 0
    with suppress(DamagedCheckpoint, KeyError):  # the weights are usable without the optimizer file
        optimizer_bytes = verify(path / OPTIMIZER, metadata, checksum=False)
    return CheckpointEntry(
        path=path,
        weights_bytes=verify(path / WEIGHTS, metadata, checksum=False),
        optimizer_bytes=optimizer_bytes,
        validation=metadata["validation"] and Validation(**metadata["validation"]),
        sha256=metadata["files"][WEIGHTS]["sha256"],
        managed=os.path.exists(path.parent / MANAGED / path.name),
        **{
            key: metadata[key]
            for key in ("run_id", "round", "step", "tokens", "generation", "kind", "measured", "time")
        },
    )


def verify(file: Path, metadata: dict[str, Any], checksum: bool = True) -> int:
    """Verify a tensor file against the checkpoint's metadata and return the file size in bytes.

    Raises:
        DamagedCheckpoint: If the file cannot be read, or its size or checksum does not match.
    """
    expected = metadata["files"][file.name]
    try:
        size_bytes = file.stat().st_size
        if size_bytes != expected["size_bytes"]:
            raise DamagedCheckpoint(file.parent, f"{file.name} has {size_bytes} bytes, not {expected['size_bytes']}")
        if checksum and _file_digest(file) != expected["sha256"]:
            raise DamagedCheckpoint(file.parent, f"{file.name}: checksum mismatch")
    except OSError as error:
        raise DamagedCheckpoint(file.parent, f"{file.name}: {error.strerror}") from error
    return size_bytes


def _file_digest(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
