"""Timeouts, tokens, rate limits and errors of huggingface_hub's HTTP client, for models and datasets alike."""

import logging
import os
import re
from contextlib import suppress
from email.utils import parsedate_to_datetime
from functools import cache
from typing import Any

from peer.system import runtime
from peer.system.installation import program_command

SAFETENSORS_ADVICE = (
    "pickled weights are never loaded, because they can run code. Use a copy in safetensors format or, if you trust "
    "the model, make one: load it and its tokenizer with transformers, and save both with save_pretrained(FOLDER)"
)

LOGIN = program_command("hf", "auth", "login")

REQUEST_TIMEOUT_S = 60.0

RATE_WINDOW_S = 300
"""Length of the Hub's rate limit window, which is also the pause after an HTTP 429 response that names none."""

_MAX_PAUSE_S = 3600
_MAX_REASON_LENGTH = 160

logger = logging.getLogger(__name__)


@cache
def configure_session() -> None:
    """Give all Hub requests a timeout, which many lack, and do not let a rejected token block public files."""
    import huggingface_hub

    default = huggingface_hub.get_session()
    session = type("Session", (_SessionMixin, type(default)), {})
    huggingface_hub.set_client_factory(
        lambda: session(event_hooks=default.event_hooks, follow_redirects=True, timeout=None)
    )


class _SessionMixin:
    """Extends the class of huggingface_hub's HTTP client, whose library depends on the version."""

    _rejected = ""  # The Authorization header without which a request has fared better.

    def send(self, request: Any, **options: Any) -> Any:
        """Send a request. If the Hub rejects the token of a download, as it does even for public files, omit it."""
        given = request.extensions.get("timeout", {})
        request.extensions["timeout"] = {phase: seconds or REQUEST_TIMEOUT_S for phase, seconds in given.items()}
        send = super().send  # type: ignore[misc]
        if not (header := request.headers.get("authorization")) or request.method not in ("GET", "HEAD"):
            return send(request, **options)
        if header != self._rejected:
            if (response := send(request, **options)).status_code != 401:
                return response
            response.close()
        del request.headers["authorization"]
        if (response := send(request, **options)).status_code != 401:
            if header != self._rejected and not response.is_error:
                self._rejected = header
                logger.warning("%s. Public data and models are downloaded without it", _describe_rejection())
            return response
        response.close()
        request.headers["authorization"] = header  # The file is not public, so the caller needs the token's answer.
        return send(request, **options)


def find_token() -> str | None:
    """Return the token that huggingface_hub sends by default."""
    from huggingface_hub import constants, get_token

    return None if constants.HF_HUB_DISABLE_IMPLICIT_TOKEN else get_token()


def token_problem(response: Any) -> str:
    """Return the cause and its remedy if a response rejects the user's token, or else an empty string."""
    return _describe_rejection() if response.status_code == 401 and "authorization" in response.request.headers else ""


def _describe_rejection() -> str:
    variable = next((name for name in ("HF_TOKEN", "HUGGING_FACE_HUB_TOKEN") if os.environ.get(name)), None)
    remedy = f"change or unset {variable}" if variable else f"replace it with `{LOGIN}`"
    return f"the Hub rejects your token, which has expired or was revoked; {remedy}"


def requested_pause_s(response: Any) -> float:
    """Return the time for which the Hub wants no further request of this kind, which may follow a success too."""
    pauses_s = list[float]()
    for each in (*response.history, response):
        pauses_s += map(int, re.findall(r"\br=0;\s*t=(\d{1,9})\b", each.headers.get("ratelimit", "")))
    if (retry_after := response.headers.get("retry-after", "")).isdecimal():
        pauses_s.append(float(retry_after))
    else:
        with suppress(ValueError):
            pauses_s.append(max(0.0, parsedate_to_datetime(retry_after).timestamp() - runtime.time()))
    return min(max(pauses_s, default=RATE_WINDOW_S if response.status_code == 429 else 0), _MAX_PAUSE_S)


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
