"""The full model that a config.json describes. If it is multimodal, the trained text model is one of its parts."""

from dataclasses import dataclass
from typing import Any

import torch

from peer.errors import ConfigError
from peer.lm.models import causal_lm, configs
from peer.lm.models.meta_models import build_within_limits


@dataclass(frozen=True)
class FullModel:
    """A model of the class in ``architectures``, without weights.

    Attributes:
        model: The model, on the meta device.
        prefixes: The name in `model` of each top-level module of the text model. Empty unless `model` is multimodal.
    """

    model: Any
    prefixes: dict[str, str]

    @classmethod
    def of(cls, config: dict[str, Any]) -> FullModel:
        """Build the full model of a config.

        Raises:
            ConfigError: If transformers cannot build the model, or if it does not contain the text model.
        """
        text: Any = causal_lm.build_on_meta(config)
        if (kind := multimodal_class(config)) is None:
            return cls(text, {})
        with configs.explain_errors(config), configs.quiet_transformers():
            model: Any = build_within_limits(lambda: kind(configs.config_settings(config)))
        prefixes = {}
        for name, part in text.named_children():
            if part is text.get_output_embeddings():
                found = [key for key, each in model.named_modules() if each is model.get_output_embeddings()]
            else:
                found = [key for key, each in model.named_modules() if _is_same_part(each, part)]
            if len(found) != 1:
                raise ConfigError(
                    f"the text model's module '{name}' cannot be located in {kind.__name__}; please report this, and "
                    "keep the home folder, with which `peer generate` and `peer eval` still work"
                )
            prefixes[name] = found[0]
        return cls(model, prefixes)

    def full_name(self, name: str) -> str:
        """Return the name in the full model of a module or tensor of the text model."""
        part, dot, rest = name.partition(".")
        return self.prefixes.get(part, part) + dot + rest


def multimodal_class(config: dict[str, Any]) -> Any:
    """Return the transformers class of a multimodal model, or None if ``AutoModelForCausalLM`` loads all of a model."""
    if not configs.is_multimodal(config):
        return None
    transformers = configs.import_transformers()
    settings = configs.config_settings(config)
    for name in settings.architectures or ():
        if getattr(kind := getattr(transformers, str(name), None), "config_class", None) is type(settings):
            return kind
    return transformers.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING.get(type(settings), None)


def _is_same_part(module: torch.nn.Module, part: torch.nn.Module) -> bool:
    return type(module) is type(part) and module.state_dict().keys() == part.state_dict().keys()
