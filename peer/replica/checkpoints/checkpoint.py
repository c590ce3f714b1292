"""Atomically save and load the checkpoints stored in HOME/checkpoints/round-R-step-S-save-N/.

Each checkpoint is written to a temporary folder that is renamed once the data has been flushed, so a partially written
checkpoint is never visible. N is a save counter that keeps the checkpoints in order even if the round number decreases.
A checkpoint folder contains the following files:

    weights.safetensors     "weights/P", "fixed/P", "buffers/P"
    optimizer.safetensors   "anchor/P", "inner/SLOT/P", "extra/..."; absent in a weights-only checkpoint
    state.json
        format, run_id, validation, tokens, and `peer.replica.state.SCALARS`
        counter                 see `WorkCounter.state_dict`
        kind, measured, time    see `peer.replica.checkpoints.retention.CheckpointInfo`
        files                   file name → size_bytes, sha256, parts (name → `encode_tree` of that part of the state)
        check                   SHA-256 of all the other fields (as JSON with sorted keys and no spaces)

The `format` and `check` fields keep their meaning in all versions (see `peer.system.formats`). The retention policy
applies only to readable checkpoints that have a marker file in checkpoints/.managed/. Damaged checkpoints and those
added or renamed by the user are never deleted.
"""

import errno
import os
import shutil
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
from safetensors import SafetensorError, safe_open
from torch import Tensor

from peer.errors import Cancelled, ConfigError
from peer.membership.work_counter import WorkCounter
from peer.progress.validation import Validation
from peer.replica.checkpoints import retention, tensor_file
from peer.replica.checkpoints.checkpoint_list import (
    ABOUT,
    MANAGED,
    OPTIMIZER,
    WEIGHTS,
    CheckpointEntry,
    DamagedCheckpoint,
    IsAbandoned,
    checkpoint_paths,
    describe,
    find_entry,
    is_copy,
    managed_entries,
    save_number,
    verify,
)
from peer.replica.checkpoints.tensor_file import Chunk, FileLayout
from peer.replica.state import SCALARS, State, Tensors, all_finite, has_nan
from peer.system import files, formats, runtime

MODEL_PARTS, OPTIMIZER_PARTS = ("weights", "fixed", "buffers"), ("anchor", "inner", "extra")
PARTS = (*MODEL_PARTS, *OPTIMIZER_PARTS)
NEW, OLD = ".new-", ".old-"
"""Folder name prefixes for checkpoints that are being written (`NEW`) or deleted (`OLD`)."""


@dataclass(frozen=True)
class Label:
    """Metadata that `save` stores with a checkpoint.

    See `peer.replica.checkpoints.retention.CheckpointInfo` for the fields. If `time` is None, the current time is used.
    """

    kind: retention.Kind = "regular"
    measured: bool = False
    time: float | None = None


@dataclass(frozen=True)
class Contents:
    """Everything that `write` needs to write a checkpoint. Only `chunks` refers to the tensors of the state.

    Attributes:
        state: The counters and the validation result of the state, without tensors.
        parts: For each file, the result of `encode_tree` for each part of the state.
        layouts: The layout of each file.
        chunks: The data of all files, in the order of `layouts`.
    """

    run_id: str
    state: State
    label: Label
    parts: dict[str, dict[str, Any]]
    layouts: dict[str, FileLayout]
    chunks: Iterator[Chunk]

    @property
    def size_bytes(self) -> int:
        """Total size of the tensor files in bytes."""
        return sum(layout.size_bytes for layout in self.layouts.values())


@dataclass(frozen=True)
class SavedCheckpoint:
    """Result of `save`.

    Attributes:
        path: Folder of the new checkpoint.
        size_bytes: Total size of the tensor files in bytes.
        seconds: Wall-clock time taken to save the checkpoint, in seconds.
    """

    path: Path
    size_bytes: int
    seconds: float


@dataclass(frozen=True)
class LoadedCheckpoint:
    """A checkpoint returned by `load` or `read`.

    Attributes:
        time: Unix time at which the state was captured.
        warnings: One message for each newer checkpoint that was skipped.
    """

    state: State
    path: Path
    time: float
    warnings: tuple[str, ...] = ()

    @property
    def age_s(self) -> float:
        """Seconds elapsed since the state was captured."""
        return max(0.0, runtime.time() - self.time)


class NonFiniteState(ValueError):
    """Raised when a state cannot be saved because it contains NaN or infinity."""


# ---------------------------------------------------------------- reading


def load(home: Path, run_id: str, parts: Collection[str] = PARTS) -> LoadedCheckpoint | None:
    """Load the latest readable checkpoint in order to resume training.

    The weights-only "best" and "replaced" checkpoints are used only if no regular checkpoint can be read.

    Returns:
        The loaded checkpoint, or None if there are no checkpoints.

    Raises:
        ConfigError: If no checkpoint is readable, or the checkpoints belong to another run or were written by a newer
            version of peerloom.
    """
    while paths := checkpoint_paths(home / "checkpoints"):
        warnings = list[str]()
        other_run = None
        for path in sorted(paths, key=lambda path: is_copy(find_entry(path))):
            try:
                if (owner := describe(path)["run_id"]) == run_id:
                    return replace(read(path, run_id, parts), warnings=tuple(warnings))
                other_run = owner
                warnings.append(f"skipping checkpoint '{path}', which belongs to run {owner}")
            except DamagedCheckpoint as damage:
                warnings.append(f"{damage.problem} and is skipped")
        if other_run:
            raise ConfigError(
                f"home '{home}' belongs to run {other_run}, not to run {run_id}; select a separate folder with --home"
            )
        # If the paths have changed, a daemon has replaced the checkpoints in the meantime.
        if paths == checkpoint_paths(home / "checkpoints"):
            raise ConfigError(
                f"none of the checkpoints in '{home / 'checkpoints'}' can be read: {'; '.join(warnings)}; "
                "restore a backup, or rename that folder to start over"
            )
    return None


def read(path: Path, run_id: str, parts: Collection[str] = PARTS) -> LoadedCheckpoint:
    """Verify a single checkpoint and map its tensors into CPU memory.

    The operating system reads the tensors when they are used and can evict them again, so a checkpoint may be larger
    than the available memory. Modifying a tensor does not change the file. If the checkpoint is deleted, its disk space
    is freed only after the tensors have been deleted too.

    For a weights-only checkpoint, the anchor is set to the weights, and the inner optimizer state is empty.

    Args:
        path: The checkpoint's folder.
        run_id: Id of the run that the checkpoint must belong to.
        parts: The parts of the state to read. All other parts are left empty.

    Raises:
        DamagedCheckpoint: If the checkpoint cannot be read.
        ConfigError: If the checkpoint belongs to another run or was written by a newer version of peerloom.
    """
    metadata = describe(path)
    if metadata["run_id"] != run_id:
        raise ConfigError(
            f"checkpoint '{path}' belongs to run {metadata['run_id']}, not to {run_id}; choose another checkpoint"
        )
    state = State({}, **{key: metadata[key] for key in SCALARS if key in metadata})
    state.origin = tuple(state.origin)
    state.counter = WorkCounter.from_state_dict(metadata["counter"])
    state.validation = metadata["validation"] and Validation(**metadata["validation"])
    _read_tensors(path / WEIGHTS, metadata, {*parts, "weights"}, state)
    if {*OPTIMIZER_PARTS} & {*parts} and OPTIMIZER in metadata["files"] and os.path.exists(path / OPTIMIZER):
        _read_tensors(path / OPTIMIZER, metadata, parts, state)
    elif "anchor" in parts:
        state.anchor = _map_parts(path / WEIGHTS, metadata, ["weights"])["weights"]
    return LoadedCheckpoint(state if "weights" in parts else replace(state, weights={}), path, metadata["time"])


def read_extra(path: Path) -> dict[str, Any]:
    """Return a checkpoint's `State.extra` without reading the optimizer's tensors, or nothing if it has been lost."""
    with suppress(DamagedCheckpoint, KeyError):
        return dict(_map_parts(path / OPTIMIZER, describe(path), ["extra"])["extra"])
    return {}


def _read_tensors(file: Path, metadata: dict[str, Any], parts: Collection[str], state: State) -> None:
    verify(file, metadata)
    for part, value in _map_parts(file, metadata, parts).items():
        setattr(state, part, value)


def _map_parts(file: Path, metadata: dict[str, Any], parts: Collection[str]) -> dict[str, Any]:
    def read_tensor(key: str) -> Tensor:
        tensor: Tensor = tensors.get_tensor(key)
        # Registered objects keep the tensors that they are given, which would keep the whole file mapped.
        return tensor.clone() if _part_of(key) == "extra" else tensor

    trees = metadata["files"][file.name]["parts"]
    try:
        with safe_open(file, framework="pt") as tensors:
            return {part: decode_tree(tree, read_tensor) for part, tree in trees.items() if part in parts}
    except (OSError, SafetensorError) as error:
        raise DamagedCheckpoint(file.parent, f"{file.name}: {error}") from error


# ---------------------------------------------------------------- writing


def save(
    home: Path, state: State, run_id: str, label: Label | None = None, max_bytes: int | None = None
) -> SavedCheckpoint:
    """Save a checkpoint and apply the retention policy.

    The tensors are written in small chunks, without a copy of the state. The caller must hold the lock on the home
    directory.

    Args:
        home: The peer's home.
        state: The state to save.
        run_id: Id of the run that the state belongs to.
        label: Checkpoint metadata. Defaults to a regular checkpoint. Checkpoints of any other kind are saved without
            optimizer state.
        max_bytes: Maximum total size of all checkpoints in bytes. Defaults to `retention.default_budget`.

    Raises:
        NonFiniteState: If the weights or the optimizer state to be written contain NaN or infinity.
        OSError: If the disk is full or not writable.
    """
    return write(home, contents_of(state, run_id, label or Label()), max_bytes)


def contents_of(state: State, run_id: str, label: Label) -> Contents:
    """Prepare a state for `write`. The elements of its tensors are not read until the chunks are consumed.

    Raises:
        ConfigError: If the state contains an object that can only be saved with pickle.
    """
    parts: dict[str, dict[str, Any]] = {}
    tensors: dict[str, Tensors] = {}
    parts[WEIGHTS], tensors[WEIGHTS] = _encode(state, MODEL_PARTS)
    if label.kind == "regular":
        parts[OPTIMIZER], tensors[OPTIMIZER] = _encode(state, OPTIMIZER_PARTS)
    return Contents(
        run_id=run_id,
        state=State({}, **{key: getattr(state, key) for key in (*SCALARS, "validation", "counter")}),
        label=replace(label, time=runtime.time()) if label.time is None else label,
        parts=parts,
        layouts={name: tensor_file.layout_of(each) for name, each in tensors.items()},
        chunks=chain.from_iterable(map(tensor_file.chunks_of, tensors.values())),
    )


def write(
    home: Path,
    contents: Contents,
    max_bytes: int | None = None,
    cancelled: Callable[[], bool] = bool,
    keeps_history: bool = False,
    is_abandoned: IsAbandoned | None = None,
) -> SavedCheckpoint:
    """Write a checkpoint and apply the retention policy. See `save` for the other arguments and errors.

    If `keeps_history` is set, no checkpoint that `max_bytes` allows is deleted to make room for this one.

    Raises:
        Cancelled: If `cancelled` returns True or the chunks end early. No checkpoint is added in that case.
    """
    started_s = runtime.monotonic()
    folder = home / "checkpoints"
    state = contents.state
    run_id = contents.run_id
    if cancelled():
        raise Cancelled
    number = 1 + max(map(save_number, checkpoint_paths(folder)), default=0)
    name = f"round-{state.round:08d}-step-{state.step:08d}-save-{number:08d}"
    unfinished = folder / f"{NEW}{name}"
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        _remove_leftovers(folder)
        kept_bytes = (max_bytes or _default_budget(managed_entries(home, run_id))) if keeps_history else 0
        ensure_free_space(home, contents.size_bytes, run_id, kept_bytes, is_abandoned)
        unfinished.mkdir(mode=0o700)
        _write_files(unfinished, contents, _checked_chunks(contents, cancelled))
        if cancelled():
            raise Cancelled
        (folder / MANAGED).mkdir(exist_ok=True)
        (folder / MANAGED / name).touch()
        unfinished.rename(folder / name)
        _fsync(folder)
    except BaseException:
        shutil.rmtree(unfinished, ignore_errors=True)
        raise
    # If pruning fails, it is retried at the next save.
    with suppress(OSError):
        found = managed_entries(home, run_id, is_abandoned)
        _prune(found, retention.plan_retention(found, max_bytes or _default_budget(found)))
    return SavedCheckpoint(folder / name, contents.size_bytes, runtime.monotonic() - started_s)


def _default_budget(found: Sequence[CheckpointEntry]) -> int:
    return max((retention.default_budget(each.weights_bytes, each.optimizer_bytes) for each in found), default=0)


def ensure_free_space(
    home: Path, size_bytes: int, run_id: str, kept_bytes: int = 0, is_abandoned: IsAbandoned | None = None
) -> None:
    """Prune old checkpoints until at least `size_bytes` of disk space is free.

    The latest checkpoint, the best checkpoint and the most recent "replaced" checkpoint are always kept, and so are
    those that fit in a budget of `kept_bytes`.

    Raises:
        OSError: If pruning cannot free enough space, or the latest checkpoint is damaged. In either case, nothing
            is deleted.
    """
    free = files.free_bytes(home / "checkpoints")
    if free is None or free >= size_bytes:
        return
    found = managed_entries(home, run_id, is_abandoned)
    latest = min(found, key=is_copy, default=None)
    max_bytes = sum(entry.size_bytes for entry in found) + free - size_bytes
    # Drop the optimizer state of older checkpoints first, because the next regular save would delete it anyway.
    thinned = [entry if entry is latest else replace(entry, optimizer_bytes=0) for entry in found]
    plan = retention.plan_retention(thinned, max(max_bytes, kept_bytes))
    if latest is None or retention.planned_bytes(thinned, plan) > max_bytes or not _is_intact(latest.path):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(home / "checkpoints"))
    _prune(found, plan)


def _is_intact(path: Path) -> bool:
    try:
        metadata = describe(path)
        return all(verify(path / name, metadata) for name in metadata["files"])
    except DamagedCheckpoint:
        return False


def _prune(found: Sequence[CheckpointEntry], plan: list[list[retention.Reason]]) -> None:
    for entry, reasons in zip(found, plan, strict=True):
        path = entry.path
        if not reasons:
            # Rename the folder first so that a partially deleted checkpoint is never listed.
            path.rename(path.with_name(f"{OLD}{path.name}"))
            _remove_leftovers(path.parent)
        elif not retention.keeps_optimizer(reasons):
            (path / OPTIMIZER).unlink(missing_ok=True)


def _remove_leftovers(folder: Path) -> None:
    """Remove unfinished and pruned checkpoints, and the markers of checkpoints that no longer exist."""
    for marker in folder.glob(f"{MANAGED}/*"):
        if not (folder / marker.name).exists():
            marker.unlink()
    for left in [*folder.glob(f"{NEW}*"), *folder.glob(f"{OLD}*")]:
        shutil.rmtree(left, ignore_errors=True)


def _write_files(folder: Path, contents: Contents, chunks: Iterator[Chunk]) -> None:
    state = contents.state
    metadata: dict[str, Any] = {
        "run_id": contents.run_id,
        **{key: getattr(state, key) for key in SCALARS},
        "tokens": state.tokens,
        "counter": state.counter.state_dict(),
        "validation": state.validation and asdict(state.validation),
        **asdict(contents.label),
        "files": {},
    }
    for name, layout in contents.layouts.items():
        sha256 = tensor_file.write(folder / name, layout, chunks)
        metadata["files"][name] = {"size_bytes": layout.size_bytes, "sha256": sha256, "parts": contents.parts[name]}
    formats.CHECKPOINT.write(folder / ABOUT, metadata)
    _fsync(folder)


def _checked_chunks(contents: Contents, cancelled: Callable[[], bool]) -> Iterator[Chunk]:
    """Yield the chunks, and raise `NonFiniteState` at the first one that is invalid.

    The weights, the anchor and the optimizer state must be finite. As in `State.is_finite`, buffers may contain
    infinity, but not NaN.
    """
    for name, values in contents.chunks:
        if cancelled():
            raise Cancelled
        part = _part_of(name)
        is_invalid_buffer = part == "buffers" and has_nan(values)
        if is_invalid_buffer or (part in ("weights", "anchor", "inner") and not all_finite({name: values})):
            raise NonFiniteState(f"the state of round {contents.state.round} contains NaN or infinity")
        yield name, values


def _part_of(key: str) -> str:
    """Return the part of the state that a tensor belongs to, given its name in a file."""
    return key.partition("/")[0]


def _encode(state: State, parts: Sequence[str]) -> tuple[dict[str, Any], Tensors]:
    tensors: Tensors = {}
    return {part: encode_tree(getattr(state, part), part, tensors) for part in parts}, tensors


def encode_tree(value: object, path: str, tensors: Tensors) -> Any:
    """Convert a nested state to JSON-serializable values.

    Each tensor in the state is added to `tensors` under a name that begins with `path`.

    Raises:
        ConfigError: If `value` contains an object that can only be saved with pickle.
    """
    if isinstance(value, Tensor):
        tensors[path] = value
        return {"tensor": path}
    if isinstance(value, Mapping):
        items = [
            [encode_tree(key, path, {}), encode_tree(each, f"{path}/{key}", tensors)] for key, each in value.items()
        ]
        return {"dict": items}
    if isinstance(value, list | tuple):
        items = [encode_tree(each, f"{path}/{index}", tensors) for index, each in enumerate(value)]
        return {"list" if isinstance(value, list) else "tuple": items}
    if value is None or isinstance(value, int | float | str | np.number):
        return value.item() if isinstance(value, np.number) else value
    raise ConfigError(f"'{path}' has unsupported type {type(value).__name__}; expected a tensor, number or string")


def decode_tree(tree: Any, read_tensor: Callable[[str], Tensor]) -> Any:
    """Invert `encode_tree`, given a function that returns a tensor by its name."""
    if isinstance(tree, list):
        return [decode_tree(each, read_tensor) for each in tree]
    if not isinstance(tree, dict):
        return tree
    ((kind, content),) = tree.items()
    builders: dict[str, Callable[[Any], Any]] = {"tensor": read_tensor, "dict": dict, "list": list, "tuple": tuple}
    return builders[kind](decode_tree(content, read_tensor))


def _fsync(path: Path) -> None:
    file = os.open(path, os.O_RDONLY)
    try:
        files.sync(file)
    finally:
        os.close(file)
