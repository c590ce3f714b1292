"""Decide whether peers pass a pretrained model on to each other, and tell the organizer."""

import logging
from pathlib import Path
from typing import Literal

from peer.lm.models import hub

logger = logging.getLogger(__name__)

Serving = Literal["never", "fallback", "always"]
"""When a peer may download a base model from other peers. "fallback" means only if the Hub cannot be reached."""


def choose_serving(init: Path, serve_base: bool | None) -> Serving:
    """Return when the base model of a new LoRA run is served.

    Args:
        init: A folder or hf:OWNER/NAME.
        serve_base: The organizer's explicit choice, or None for the default.
    """
    if serve_base is not None:
        return "always" if serve_base else "never"
    if not hub.is_on_hub(init):
        return "always"
    return "fallback" if hub.is_public(init) else "never"


def report_redistribution(init: Path, serving: Serving | None) -> None:
    """Log who receives a pretrained model, unless it is public on the Hub.

    Args:
        init: A folder or hf:OWNER/NAME.
        serving: When the base model is served, or None if all weights are trained.
    """
    is_on_hub = hub.is_on_hub(init)
    if is_on_hub and hub.is_public(init):
        return
    name = f"'{init}' (gated, private, or not confirmed as public by the Hub)" if is_on_hub else f"'{init}'"
    if serving is None:
        logger.warning(
            f"every peer of this run downloads the weights of {name} as part of the training state. If you may not "
            "redistribute them, add --invitation-only, or use --lora with --no-serve-base"
        )
    elif serving == "never":
        access = "access to it on the Hub" if is_on_hub else "a copy of it for --init"
        logger.warning(
            f"the base model {name} is not served to other peers, except for its tokenizer and configuration, so each "
            f"peer needs {access}. If its license allows you to give it to every peer that joins, create the run with "
            "--serve-base"
        )
    else:
        logger.warning(
            f"the base model {name} is served to every peer of this run, which is anyone with the join link unless the "
            "run is invitation-only. If you may not redistribute it, create the run with --no-serve-base"
        )
