"""The timeout and the errors of huggingface_hub's HTTP client, for models and datasets alike."""

from __future__ import annotations

from functools import cache
from typing import Any

SAFETENSORS_ADVICE = (
    "pickled weights are never loaded, because they can run code. Use a copy in safetensors format or, if you trust "
    "the model, make one: load it and its tokenizer with transformers, and save both with save_pretrained(FOLDER)"
)

REQUEST_TIMEOUT_S = 60.0

_MAX_REASON_LENGTH = 160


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
