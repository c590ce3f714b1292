"""Completes a hand-written manifest with the values of its model's preset (see peer/lm/presets/).

A model that is defined by a config.json uses the preset that is closest in size.
"""

import math
import os
from collections.abc import Mapping
from dataclasses import asdict
from functools import cache
from importlib import resources
from pathlib import Path
from typing import Any

from peer.errors import ConfigError
from peer.lm.models import configs, tokenizer
from peer.run.definition import OMITTED
from peer.run.schedule import ScheduleConfig
from peer.system import toml

LENGTH_KEYS = frozenset({"rounds", "tokens", "epochs", "duration"})


def with_defaults(table: Mapping[str, Any], base: Path | None, changes: Mapping[str, Any]) -> dict[str, Any]:
    """Fill in a manifest's missing values from its model's preset.

    The learning rate schedule is rescaled to match the manifest's `rounds`.

    Args:
        table: The contents of the parsed TOML file.
        base: Folder against which relative paths are resolved.
        changes: Overrides of the model's configuration.
    """
    model = table.get("model")
    if not isinstance(model, str):
        raise ConfigError('no model is specified; add a line such as: model = "gpt-125m"')
    model = configs.preset_of_text(model) or model
    config = configs.resolve_config(model, base) | dict(changes)
    defaults: dict[str, Any] = dict(OMITTED) if table.get("complete") else _preset(model, config, base)
    if {"inner_steps", "round_seconds"} & table.keys():  # These two keys are mutually exclusive.
        defaults = {key: value for key, value in defaults.items() if key not in ("inner_steps", "round_seconds")}
    if LENGTH_KEYS & table.keys():
        defaults.pop("tokens", None)
    if isinstance(rounds := table.get("rounds"), int) and rounds > 0 and "schedule" in defaults:
        schedule = ScheduleConfig(**defaults["schedule"]).stretched(rounds / defaults["rounds"])
        defaults["schedule"] = asdict(schedule)
    values = toml.merge(defaults, table)
    values.pop("complete", None)
    if isinstance(name := values.get("tokenizer"), str) and name not in tokenizer.SHIPPED:
        # Unlike Path.resolve, os.path.abspath does not resolve symlinks.
        values["tokenizer"] = os.path.abspath((base or Path()) / name)
    return values | {"config": config, "model": model if model in configs.preset_names() else str(config["model_type"])}


def _preset(model: str, config: dict[str, Any], base: Path | None) -> dict[str, Any]:
    """Return the preset for a model. For a custom model, return an adapted version of the preset closest in size."""
    if model in configs.preset_names():
        return _read_preset(model)
    size = estimate_parameters(config)
    near = min(
        (name for name in configs.preset_names() if name != configs.BASELINE),
        key=lambda name: abs(math.log(estimate_parameters(configs.resolve_config(name)) / size)),
    )
    table = _read_preset(near)
    table |= {"name": str(config["model_type"]), "tokenizer": configs.tokenizer_for(model, config, base)}
    table["data"]["sequence_length"] = configs.shape_of(config).limit_length(table["data"]["sequence_length"])
    return table


@cache
def preset_corpora() -> frozenset[str]:
    """Return the sources that the presets train on, all of which are public."""
    return frozenset(_read_preset(name)["data"]["corpus"] for name in configs.preset_names())


def _read_preset(name: str) -> dict[str, Any]:
    return toml.parse((resources.files("peer.lm") / "presets" / f"{name}.toml").read_text())


def estimate_parameters(config: dict[str, Any]) -> float:
    """Estimate the size of a transformer, in order to select the closest preset and to bound its speed."""
    shape = configs.shape_of(config)
    return max(1e3, 12.0 * shape.layers * shape.width**2 + shape.vocabulary * shape.width)
