"""Resolves `hf:OWNER/NAME` to a local copy of a model on the Hugging Face Hub."""

from __future__ import annotations

import logging
import re
from functools import cache
from pathlib import Path
from typing import Any

from peer.errors import ConfigError

HUB = "hf:"
REQUEST_TIMEOUT_S = 60.0

_NAME = re.compile(r"hf:((?:[\w.-]+/)?[\w.-]+)(?:@([\w.-]+))?", re.ASCII)
_MAX_REASON_LENGTH = 160

logger = logging.getLogger(__name__)


def is_on_hub(folder: str | Path) -> bool:
    """Return whether `folder` names a model on the Hub instead of a local path."""
    return str(folder).startswith(HUB)


@cache
def local_folder(folder: Path, wait: bool = True, with_weights: bool = True) -> Path:
    """Return a model's local folder, downloading a Hub model to the Hugging Face cache if necessary.

    Args:
        folder: A local folder, or hf:OWNER/NAME with an optional @REVISION.
        wait: Whether to wait for an unreachable Hub before the download has begun. Pass False if the model has another
            source. An outage during the download is always waited out.
        with_weights: If False, only the configuration and the tokenizer are downloaded.

    Raises:
        ConfigError: If the model does not exist, or the folder contains a broken symlink.
        Unreachable: If the Hub remains unreachable.
    """
    if not is_on_hub(folder):
        if folder.is_file():
            raise ConfigError(f"'{folder}' is a file; specify its folder")
        if broken := [path for path in folder.glob("*") if path.is_symlink() and not path.exists()]:
            raise ConfigError(f"'{min(broken)}' is a broken symlink; copy the original folder with: cp -rL")
        return folder
    name = _NAME.fullmatch(str(folder))
    if name is None:
        raise ConfigError(f"'{folder}' is not a valid Hub model; use hf:OWNER/NAME, such as hf:openai-community/gpt2")
    from peer.lm.models.hub_download import WEIGHTS, ModelDownload  # huggingface_hub is slow to load.
    from peer.lm.models.tokenizer import COMPANIONS, FILE

    set_request_timeout()
    # Pickled files and code are never downloaded.
    wanted = ["config.json", "adapter_config.json", FILE, *COMPANIONS]
    if with_weights:
        wanted += [WEIGHTS, "*.safetensors.index.json"]
    logger.info("looking up %s on the Hugging Face Hub", name[1])
    return ModelDownload(name[1], name[2] or "main", wanted, wait).run()


@cache
def is_public(model: Path) -> bool:
    """Return whether the Hub confirms that anyone can download hf:OWNER/NAME. False if the Hub does not answer."""
    import huggingface_hub

    repository = str(model).removeprefix(HUB).partition("@")[0]
    errors: tuple[type[BaseException], ...] = (*network_errors(), ValueError)
    try:
        info = huggingface_hub.HfApi().model_info(repository, token=False, timeout=REQUEST_TIMEOUT_S)
    except errors:
        return False
    return info.gated is False and not info.private


@cache
def set_request_timeout() -> None:
    """Apply `REQUEST_TIMEOUT_S` to all Hub requests, many of which have no timeout by default."""
    import huggingface_hub

    def set_timeout(request: Any) -> None:
        given = request.extensions.get("timeout", {})
        request.extensions["timeout"] = {phase: seconds or REQUEST_TIMEOUT_S for phase, seconds in given.items()}

    default = huggingface_hub.get_session()
    hooks = default.event_hooks | {"request": [*default.event_hooks["request"], set_timeout]}
    huggingface_hub.set_client_factory(lambda: type(default)(event_hooks=hooks, follow_redirects=True, timeout=None))


def network_errors() -> tuple[type[BaseException], ...]:
    """Return the exception types that huggingface_hub raises for network failures."""
    from huggingface_hub.errors import HfHubHTTPError

    # Different versions of huggingface_hub use different HTTP libraries, whose errors do not derive from OSError.
    http = tuple(each for each in HfHubHTTPError.__mro__ if each.__module__.partition(".")[0] in ("httpx", "httpx2"))
    return (OSError, *http)


def reason(error: BaseException) -> str:
    """Return an error's message as a single line, truncated if it is too long."""
    text = " ".join(str(error).split()) or type(error).__name__
    return text if len(text) <= _MAX_REASON_LENGTH else text[: _MAX_REASON_LENGTH - 3] + "..."
