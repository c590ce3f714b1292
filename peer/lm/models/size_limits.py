"""Limits on the sizes in a model's config, which may come from the Hub or from a run's organizer.

Transformers loops over some of these numbers as soon as it reads a config, and over others when it builds the layers,
even on the meta device. Each limit is far above that of any published model. Whether a model within the limits fits a
machine is decided later, from its shapes.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from peer.errors import ConfigError

MAX_LAYERS = 2**10
MAX_HEADS = 2**12
MAX_EXPERTS = 2**16
MAX_LABELS = 2**17
MAX_WIDTH = 2**20
MAX_COUNT = 2**24
MAX_VOCABULARY = 2**26
MAX_POSITIONS = 2**27

MAX_PARTS = 2**16
"""Maximum number of modules and parameters in a model. It bounds products, and the sizes that have unusual names."""

MAX_PARAMETERS = 2**43
MAX_BUFFER_ELEMENTS = 2**31


class Limit(NamedTuple):
    """The largest number that a config may have under the keys in which `pattern` is found."""

    pattern: str
    maximum: int


LIMITS = (
    Limit(r"vocab|^num_embeddings$", MAX_VOCABULARY),
    Limit(r"position_embeddings$|positions$|^n_ctx$|seq_len$|^context_length$", MAX_POSITIONS),
    Limit(r"(hidden|intermediate|embedding|state|kernel)_sizes?(_|$)|(^|_)(dim|width|rank|channels)(_|$)", MAX_WIDTH),
    Limit(r"^(n_embd|n_inner|d_[a-z]+|dff)$", MAX_WIDTH),
    Limit(r"^num_labels$", MAX_LABELS),
    Limit(r"(^|_)(num|n)_\w*experts|expert_num$", MAX_EXPERTS),
    Limit(r"(^|_)heads(_|$)|^n_head$", MAX_HEADS),
    Limit(r"(^|_)(num|n)_(?!\w*per_)\w*(layers?|blocks)(_per_stack)?$|^((en|de)coder_)?layers$", MAX_LAYERS),
    Limit(r"(^|_)(depths?|cycles|repeats|passes|loops|iters)$|^attention_types$", MAX_LAYERS),
    Limit(r"^(num|n)_|_num(_|$)|_(size|count)$|(^|_)(ngram|ratio|mult|expand)$", MAX_COUNT),
)
"""The first limit that matches a key applies. Architectures have no common names, but follow these conventions."""

_LAYER_KEYS = ("num_hidden_layers", "n_layer", "n_layers", "num_layers")
"""Transformers takes a negative number under these keys for zero. Elsewhere, -1 often stands for a default."""

_TRAINING_NOTES = re.compile("train|param|data|sample|example|step|byte|total|seen|tokens$")
"""Keys with which publishers describe how a model was trained. They size nothing."""


def check_sizes(config: Mapping[str, Any], prefix: str = "") -> None:
    """Raise `ConfigError` if a number in a config, or in one of its sub-configs, exceeds its limit."""
    for key, value in config.items():
        name = f"{prefix}{key}"
        if key in _LAYER_KEYS and isinstance(value, int) and value < 0:
            raise ConfigError(f"{name[:200]!a} is {value:,}; use a positive number of layers")
        entries = list(_flatten(value))
        for each in entries:
            if isinstance(each, dict) and key != "label2id":  # Its keys are arbitrary words.
                check_sizes(each, f"{name}.")
        maximum = next((each.maximum for each in LIMITS if re.search(each.pattern, str(key)[:200])), None)
        if maximum is None or (maximum == MAX_COUNT and _TRAINING_NOTES.search(key)):
            continue
        check_size(f"len({name})", len(entries), maximum)
        check_size(name, max((each for each in entries if isinstance(each, int | float)), default=0), maximum)


def check_size(name: str, size: float, maximum: int) -> None:
    """Raise `ConfigError` if a size exceeds its limit."""
    if size > maximum:
        raise ConfigError(f"{name[:200]!a} is {size:,}, but the limit is {maximum:,}; lower it")


def _flatten(value: Any) -> Iterator[Any]:
    if isinstance(value, list | tuple):
        for each in value:
            yield from _flatten(each)
    else:
        yield value
