"""The sandboxed process in which transformers executes chat templates. `chat.ChatTemplate` is its client."""

import random
import sys
from collections.abc import Mapping
from datetime import datetime
from typing import Any

from peer.lm.models import chat_labels
from peer.lm.models.chat_labels import REASONING, Messages, Render, Traits
from peer.system import sandbox

_MAX_ERROR_CHARACTERS = 200


class FixedDate(datetime):
    """Gives templates the same date on every peer and every day. It is the default of Llama 3.1's template."""

    @classmethod
    def now(cls, tz: object = None) -> FixedDate:
        return cls(2024, 7, 26)


def respond(request: Mapping[str, Any]) -> dict[str, Any]:
    """Return the result of a request, or else the reason why there is none under the key "error"."""
    variables = dict(request["variables"])
    tools = variables.pop("tools", ())
    render = _renderer(request["template"], variables)
    try:
        match request["action"]:
            case "probe":
                return vars(chat_labels.probe(render, request["template"], request["tokens"], request["eos_token"]))
            case "prompt":
                return {"text": render(request["messages"], tools, True)}
            case _:
                return vars(chat_labels.label(render, request["messages"], tools, Traits(**request["traits"])))
    except ValueError as error:
        return {"error": "".join(each if each.isprintable() else " " for each in str(error)[:_MAX_ERROR_CHARACTERS])}


def _renderer(template: str, variables: Mapping[str, Any]) -> Render:
    from transformers.utils.chat_template_utils import render_jinja_template

    def render(messages: Messages, tools: Any, add_generation_prompt: bool) -> str:
        random.seed(0)  # Jinja has a filter "random".
        conversations: Any = [[_template_input(each) for each in messages]]
        try:
            (text,), _ = render_jinja_template(
                conversations,
                tools or None,
                chat_template=template,
                add_generation_prompt=add_generation_prompt,
                **variables,
            )
        except MemoryError:
            raise
        except Exception as error:
            raise ValueError(f"the chat template fails: {error}") from error
        return str(text)

    return render


def _template_input(message: Mapping[str, Any]) -> dict[str, Any]:
    """Return a message with its reasoning under each of the names that templates use."""
    aliases = dict.fromkeys(("thinking", "reasoning"), message[REASONING]) if REASONING in message else {}
    return {key: value for key, value in message.items() if key != "train"} | aliases


def main() -> None:
    """Import everything that rendering needs, and serve requests."""
    sys.modules["torch"] = None  # type: ignore[assignment]  # Some versions of transformers would import it.
    import jinja2.constants
    import jinja2.debug  # noqa: F401
    from transformers.utils import chat_template_utils

    vars(chat_template_utils)["datetime"] = FixedDate
    _renderer("{{ '\\xe9' | tojson }}{{ strftime_now('%d %b %Y') }}", {})([], (), False)
    sandbox.serve(respond)


if __name__ == "__main__":
    main()
