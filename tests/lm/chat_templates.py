"""A tiny chat model's tokenizer, with a choice of chat templates."""

import json
from importlib.metadata import distribution
from pathlib import Path
from typing import Any

from transformers import AutoTokenizer

from peer.lm.manifest import Manifest
from peer.lm.models.tokenizer import load_tokenizer


def template(turn: str, prompt: str = "", start: str = "", end: str = "") -> str:
    """Build a template from Jinja expressions; ``turn`` renders the message ``m``."""
    start, prompt, end = (each or "''" for each in (start, prompt, end))
    loop = "{% for m in messages %}{{" + turn + "}}{% endfor %}"
    return "{{" + start + "}}" + loop + "{{" + prompt + " if add_generation_prompt else " + end + "}}"


def published(name: str) -> str:
    """Return a template that TRL ships."""
    return (PUBLISHED / f"{name}.jinja").read_text()


PUBLISHED = Path(str(distribution("trl").locate_file("trl/chat_templates")))
CHATML = template(
    "'<|im_start|>' + m.role + '\n' + m.content + '<|im_end|>\n'",
    "'<|im_start|>assistant\n'",
    "'' if messages[0].role == 'system' else '<|im_start|>system\nHelp.<|im_end|>\n'",
)
SPECIAL = ["<|im_start|>", "<|im_end|>", "<|eot_id|>", "</s>", "<end_of_turn>", "<|end|>"]
CONFIG = {"model_type": "llama", "vocab_size": 263, "hidden_size": 32, "intermediate_size": 32, "head_dim": 16}
CONFIG |= {"num_hidden_layers": 1, "num_attention_heads": 2, "num_key_value_heads": 2, "initializer_range": 0.1}


def chat_run(folder: Path, source: str = CHATML) -> Manifest:
    load_tokenizer("bytes").save(folder)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    tokenizer.add_tokens(SPECIAL, special_tokens=True)
    tokenizer.chat_template = source
    tokenizer.save_pretrained(folder)
    (folder / "config.json").write_text(json.dumps(CONFIG))
    return Manifest.from_folder(folder)


def turns(*contents: str, system: str = "") -> list[dict[str, str]]:
    messages = [{"role": ("user", "assistant")[at % 2], "content": each} for at, each in enumerate(contents)]
    return [{"role": "system", "content": system}] * bool(system) + messages


def call(name: str, number: int = 1, **arguments: object) -> dict[str, Any]:
    return {"id": f"call{number:05}", "type": "function", "function": {"name": name, "arguments": arguments}}


def result(content: str, name: str, number: int = 1) -> dict[str, Any]:
    return {"role": "tool", "content": content, "name": name, "tool_call_id": f"call{number:05}"}


def tool(name: str, parameter: str) -> dict[str, Any]:
    properties = {parameter: {"type": "string", "description": "Which one."}}
    parameters = {"type": "object", "properties": properties, "required": [parameter]}
    return {"type": "function", "function": {"name": name, "description": "Look it up.", "parameters": parameters}}


def answer(content: str, **more: object) -> dict[str, Any]:
    return {"role": "assistant", "content": content, **more}


_ASK, _, _ASK_AGAIN = turns("ASK the red fish", "", " ASK é again\n")
_TOOLS = [tool("weather", "city"), tool("clock", "zone")]
_REASONED = answer("the fish", reasoning_content="big dog")
_CALLED = [answer("", tool_calls=[call("weather", city="Rome")]), result("ASK sun", "weather")]
ROWS: dict[str, dict[str, Any]] = {
    "one turn": {"messages": [_ASK, answer("the fish")]},
    "three turns": {"messages": turns("ASK", "the 😀", " ASK é\n", "<b>x</b>\n\n y", "ASK", "4", system="Be brief.")},
    "reasoning field": {"messages": [_ASK, _REASONED]},
    "think block": {"messages": [_ASK, answer("<think>\nbig dog\n</think>\n\nthe fish")]},
    "thinking off": {"messages": [_ASK, answer("the fish")], "chat_template_kwargs": {"enable_thinking": False}},
    "thinking on": {"messages": [_ASK, _REASONED], "chat_template_kwargs": {"enable_thinking": True}},
    "earlier reasoning": {"messages": [_ASK, _REASONED, _ASK_AGAIN, answer("red", reasoning_content="cat")]},
    "completion": {"prompt": [_ASK, answer("blue"), _ASK_AGAIN], "completion": [_REASONED]},
    "tool call": {"messages": [_ASK, *_CALLED, answer("It is warm.")], "tools": _TOOLS},
    "unanswered call": {"messages": [_ASK, _CALLED[0]], "tools": _TOOLS},
    "parallel calls": {
        "messages": [
            _ASK,
            answer(
                "I look.",
                reasoning_content="cat",
                tool_calls=[call("weather", city="Rome"), call("clock", 2, zone="Z")],
            ),
            result("ASK sun", "weather"),
            result("ASK noon", "clock", 2),
            answer("It is warm."),
            _ASK_AGAIN,
            answer("Still warm."),
        ],
        "tools": _TOOLS,
    },
}
"""Rows of every kind. The word "ASK" occurs only in messages that must not be trained on."""
