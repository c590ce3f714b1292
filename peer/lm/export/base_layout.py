"""Write trained weights in the layout of the base model: with its shards, tensor names, dtypes and untouched tensors.

Transformers renames and fuses tensors when it loads a checkpoint. The same conversions are applied here to one
parameter at a time, and reverted after the parameter has been updated, so only one shard is ever held in memory.
"""

import copy
import json
import shutil
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open
from safetensors.torch import save_file
from torch import Tensor

from peer.errors import ConfigError
from peer.lm.models import causal_lm, configs
from peer.lm.models.full_model import FullModel

_SINGLE_FILE = "model.safetensors"
_INDEX_FILE = "model.safetensors.index.json"

Update = Callable[[Tensor], Tensor]
"""Returns the trained value of a tensor, given its value in the base model. Floating-point tensors are float32."""


def write_weights(
    base: Path, config: dict[str, Any], updates: Mapping[str, Update], out: Path, float32: bool = False
) -> float:
    """Write the weight files of a base model to another folder, with some of their tensors updated.

    Args:
        base: The base model's folder.
        config: The run's model config.
        updates: The updates, keyed by the tensor names of the text model.
        out: An existing folder.
        float32: Whether the updated tensors are stored in float32, instead of in their original dtypes.

    Returns:
        The share of the total update that rounding has kept: the projection of the stored update onto the exact one.

    Raises:
        ConfigError: If an update has no place in the base model's files, or if a value overflows its dtype.
    """
    causal_lm.check_folder(base, config)
    full = FullModel.of(config)
    checkpoint = _Checkpoint(base, full.model)
    placed = _place_updates(updates, config, full, checkpoint)
    kept = exact = 0.0
    size_bytes = 0
    for shard in checkpoint.shards:
        with safe_open(base / shard, "pt") as file:
            tensors = {key: file.get_tensor(key) for key in file.keys()}  # noqa: SIM118  # These are memory-mapped.
            metadata = file.metadata()
        for group in checkpoint.groups:
            if placed.keys().isdisjoint(group.names) or tensors.keys().isdisjoint(group.patterns):
                continue
            for key, new in checkpoint.update(group, placed).items():
                if (old := tensors.get(key)) is None:  # The group continues in another shard.
                    continue
                tensors[key] = stored = new.to(new.dtype if float32 else old.dtype, copy=True).contiguous()
                if not stored.isfinite().equal(new.isfinite()):
                    raise ConfigError(f"'{key}' exceeds the range of {old.dtype}; add --float32")
                change = (new.float() - old.float()).nan_to_num_()
                kept += float(((stored.float() - old.float()).nan_to_num_() * change).sum())
                exact += float(change.square_().sum())
        save_file(tensors, out / shard, metadata)
        size_bytes += sum(each.nbytes for each in tensors.values())
    if checkpoint.shards != [_SINGLE_FILE]:
        shutil.copyfile(base / _INDEX_FILE, out / _INDEX_FILE)
        if float32:
            index = json.loads((base / _INDEX_FILE).read_bytes())
            index["metadata"] = index.get("metadata", {}) | {"total_size": size_bytes}
            (out / _INDEX_FILE).write_text(json.dumps(index, indent=2) + "\n", encoding="utf-8")
    return kept / exact if exact else 1.0


def write_config(base: Path, config: dict[str, Any], out: Path, float32: bool = False) -> None:
    """Copy a base model's config.json, without its references to code, and with any changes that the run has made."""
    raw = (base / "config.json").read_bytes()
    original = json.loads(raw)
    values = configs.without_code(original)
    if (resolved := configs.resolve_config(str(base))) != config:
        values = {key: value for key, value in values.items() if key not in resolved} | config
    if float32:
        values = _with_float32(values) | {"dtype": "float32"}
    (out / "config.json").write_bytes(raw if values == original else f"{json.dumps(values, indent=2)}\n".encode())


def _with_float32(values: Any) -> Any:
    if not isinstance(values, dict):
        return values
    return {key: "float32" if key in ("dtype", "torch_dtype") else _with_float32(each) for key, each in values.items()}


def _place_updates(
    updates: Mapping[str, Update], config: dict[str, Any], full: FullModel, checkpoint: _Checkpoint
) -> dict[str, Update]:
    """Return the updates by their names in the full model. A checkpoint may store a tied tensor under any name."""
    tensors = causal_lm.build_on_meta(config).state_dict(keep_vars=True)
    aliases = defaultdict(list)
    for name, tensor in tensors.items():
        aliases[id(tensor)].append(full.full_name(name))
    stored = {name for group in checkpoint.groups for name in group.names}
    placed: dict[str, Update] = {}
    for name, update in updates.items():
        names = aliases[id(tensors[name])]
        if tensors[name].requires_grad and stored.isdisjoint(names):
            raise ConfigError(
                f"the trained tensor '{name}' cannot be located in the base model's files; please report this, and "
                "keep the home folder, with which `peer generate` and `peer eval` still work"
            )
        placed |= dict.fromkeys(names, update)
    return placed


@dataclass
class _Group:
    """Tensors of a checkpoint that transformers converts together, such as the matrices of a layer's experts.

    Attributes:
        converter: The ``WeightConverter``, or None for a single tensor that is at most renamed.
        names: The names of the resulting tensors in the model.
        patterns: For each key in the checkpoint, the source pattern of the converter that it matches.
    """

    converter: Any
    names: list[str]
    patterns: dict[str, Any] = field(default_factory=dict)


class _Checkpoint:
    """The weight files of a model, and the way in which transformers loads them into `model`."""

    def __init__(self, folder: Path, model: Any) -> None:
        self._model = model
        self.shards = [_SINGLE_FILE]
        if not (folder / _SINGLE_FILE).is_file():
            self.shards = sorted(set(json.loads((folder / _INDEX_FILE).read_bytes())["weight_map"].values()))
        self._paths: dict[str, Path] = {}
        shapes = {}
        for shard in self.shards:
            with safe_open(folder / shard, "pt") as file:
                for key in file.keys():  # noqa: SIM118
                    self._paths[key] = folder / shard
                    shapes[key] = file.get_slice(key).get_shape()
        self.groups = self._group_keys()
        for group in (each for each in self.groups if each.converter):
            empty = {key: torch.empty(shapes[key], device="meta") for key in group.patterns}
            group.names = list(self._convert(group, empty))

    def _group_keys(self) -> list[_Group]:
        from transformers import core_model_loading as loading
        from transformers.conversion_mapping import get_model_conversion_mapping

        transforms = get_model_conversion_mapping(self._model)
        renamings = [each for each in transforms if isinstance(each, loading.WeightRenaming)]
        converters = [each for each in transforms if isinstance(each, loading.WeightConverter)]
        by_pattern = {pattern: each for each in converters for pattern in each.source_patterns}
        state = self._model.state_dict()
        groups: dict[tuple[str, str], _Group] = {}
        for key in sorted(self._paths, key=loading.dot_natural_key):
            name, pattern = loading.rename_source_key(key, renamings, converters, self._model.base_model_prefix, state)
            if name not in state and key in state:
                name = key
                pattern = None
            if name in state:
                new = _Group(by_pattern[pattern] if pattern else None, [name])
                groups.setdefault((name, "" if pattern else key), new).patterns[key] = pattern
        return list(groups.values())

    def update(self, group: _Group, updates: Mapping[str, Update]) -> dict[str, Tensor]:
        """Return the updated tensors of a group by their keys in the checkpoint.

        Raises:
            ConfigError: If transformers cannot revert the group's conversion.
        """
        from transformers.core_model_loading import dot_natural_key, revert_weight_conversion

        tensors = self._convert(group, {key: self._read(key) for key in group.patterns})
        tensors = {name: updates[name](each) if name in updates else each for name, each in tensors.items()}
        if group.converter is None:
            return dict(zip(group.patterns, tensors.values(), strict=True))
        # Renamings are not always reversible, so the results are matched with the keys by their order, and checked.
        self._model._weight_conversions = [group.converter]
        reverted = revert_weight_conversion(self._model, tensors)
        stored = dict(zip(group.patterns, map(reverted.get, sorted(reverted, key=dot_natural_key)), strict=False))
        if len(reverted) == len(group.patterns):
            loaded = self._convert(group, stored)
            if all(loaded[name].equal(each) for name, each in tensors.items()):
                return stored
        raise ConfigError(f"transformers cannot convert '{group.names[0]}' to the base's layout; upgrade transformers")

    def _read(self, key: str) -> Tensor:
        with safe_open(self._paths[key], "pt") as file:
            tensor: Tensor = file.get_tensor(key)
        return tensor.float() if tensor.is_floating_point() else tensor

    def _convert(self, group: _Group, stored: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return the model's tensors that transformers makes of the tensors of a group."""
        if group.converter is None:
            return dict(zip(group.names, stored.values(), strict=True))
        converter = copy.deepcopy(group.converter)
        for key, pattern in group.patterns.items():
            converter.add_tensor(group.names[0], key, pattern, stored[key])
        converted = converter.convert(group.names[0], model=self._model, config=self._model.config)
        return {name: each[0] if isinstance(each, list) else each for name, each in converted.items()}
