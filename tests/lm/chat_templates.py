"""A tiny chat model's tokenizer, with the templates of several model families."""

from __future__ import annotations

import json
from pathlib import Path

from transformers import AutoTokenizer

from peer.lm.manifest import Manifest
from peer.lm.models.tokenizer import load_tokenizer


def template(turn: str, prompt: str = "", start: str = "", end: str = "") -> str:
    """Build a template from Jinja expressions; ``turn`` renders the message ``m``."""
    start, prompt, end = (each or "''" for each in (start, prompt, end))
    loop = "{% for m in messages %}{{" + turn + "}}{% endfor %}"
    return "{{" + start + "}}" + loop + "{{" + prompt + " if add_generation_prompt else " + end + "}}"


THINK = "<think>\n\n</think>\n\n"
SYSTEM = "messages[0].role == 'system'"
FAMILIES = {  # condensed from the published templates, with the labeled text of an answer
    "chatml": (
        template(
            "'<|im_start|>' + m.role + '\n' + m.content + '<|im_end|>\n'",
            "'<|im_start|>assistant\n'",
            f"'' if {SYSTEM} else '<|im_start|>system\nHelp.<|im_end|>\n'",
        ),
        "{}<|im_end|>",
    ),
    "qwen3": (
        template(
            f"'<|im_start|>' + m.role + '\n' + ('{THINK}' if loop.last and m.role == 'assistant' else '')"
            " + m.content.split('</think>')[-1].lstrip('\n' if loop.last and m.role == 'assistant' else '')"
            " + '<|im_end|>\n'",
            "'<|im_start|>assistant\n'",
        ),
        "{}<|im_end|>",
    ),
    "llama3": (
        template(
            "'<|start_header_id|>' + m.role + '<|end_header_id|>\n\n' + m.content|trim + '<|eot_id|>'",
            "'<|start_header_id|>assistant<|end_header_id|>\n\n'",
            "bos_token + (date_string or strftime_now('%d %b %Y'))",
        ),
        "{}<|eot_id|>",
    ),
    "mistral": (
        template(
            "{'system': ' [INST] ' + m.content + '\n\n', 'assistant': ' ' + m.content + '</s>',"
            " 'user': ('' if loop.index0 == 1 else ' [INST] ') + m.content + ' [/INST]'}[m.role]",
            start="bos_token",
        ),
        " {}</s>",
    ),
    "gemma": (
        template(
            "'<start_of_turn>' + m.role.replace('assistant', 'model') + '\n' + m.content|trim + '<end_of_turn>\n'",
            "'<start_of_turn>model\n'",
            f"raise_exception('System role not supported') if {SYSTEM} else bos_token",
        ),
        "{}<end_of_turn>",
    ),
    "phi3": (
        template("'<|' + m.role + '|>\n' + m.content + '<|end|>\n'", "'<|assistant|>\n'", end="eos_token"),
        "{}<|end|>",
    ),
}
SPECIAL = ["<|im_start|>", "<|im_end|>", "<|eot_id|>", "</s>", "<end_of_turn>", "<|end|>"]
CONFIG = {"model_type": "llama", "vocab_size": 263, "hidden_size": 32, "intermediate_size": 32, "head_dim": 16}
CONFIG |= {"num_hidden_layers": 1, "num_attention_heads": 2, "num_key_value_heads": 2, "initializer_range": 0.1}


def chat_run(folder: Path, source: str = FAMILIES["chatml"][0]) -> Manifest:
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
