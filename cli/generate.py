"""peer generate: complete a prompt."""

import math
import os
import random
import re
import sys
from contextlib import suppress
from pathlib import Path

import click

from peer.system.files import expand_user
from peer.system.home import HOME
from peer.system.progress import activity, loading_torch
from peer.system.signals import Interrupts, interrupt_main_thread

from .help import Command, base_option, examples, option

CONTROLS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
"""Terminal control characters, except for newline and tab."""


@click.command(
    name="generate",
    cls=Command,
    short_help="Complete a prompt.",
    epilog=examples(
        'peer generate "Once upon a time"',
        'peer generate "Once upon a time" --temperature 0',
        "peer generate --model hf:openai-community/gpt2 --tokens 500 < draft.txt",
    ),
)
@click.argument("prompt", required=False)
@option("--home", type=click.Path(path_type=Path), metavar="FOLDER", help=f"The peer's home folder.  [default: {HOME}]")
@option(
    "--model",
    type=click.Path(path_type=Path),
    metavar="FOLDER",
    help="Model or LoRA adapter to use instead of the peer's checkpoint: a folder written by peer export, "
    "transformers or peft, or hf:OWNER/NAME on the Hugging Face Hub.",
)
@base_option
@option("--tokens", type=click.IntRange(1), default=200, metavar="N", help="Maximum new tokens.  [default: 200]")
@option(
    "--temperature",
    type=click.FloatRange(0),
    default=0.8,
    metavar="T",
    help="Sampling temperature; 0 selects greedy decoding.  [default: 0.8]",
)
@option(
    "--top-p",
    type=click.FloatRange(0, 1, min_open=True),
    default=0.95,
    metavar="P",
    help="Cumulative probability for nucleus sampling.  [default: 0.95]",
)
@option("--seed", type=click.IntRange(0, 2**63 - 1), metavar="N", help="Random seed for sampling.")
@option("--raw", is_flag=True, help="Complete PROMPT as plain text, without applying the model's chat template.")
def command(
    prompt: str | None,
    home: Path | None,
    model: Path | None,
    base: Path | None,
    tokens: int,
    temperature: float,
    top_p: float,
    seed: int | None,
    raw: bool,
) -> None:
    """Generate text from PROMPT with the latest checkpoint of the local peer.

    Output is streamed until generation finishes or you press Ctrl-C. If PROMPT is omitted or is "-", the prompt is read
    from standard input. If the prompt is empty, the model generates a new document from the beginning. The peer does
    not need to be stopped.
    """
    if math.isnan(temperature) or math.isnan(top_p):
        raise click.UsageError("--temperature and --top-p must be numbers.")
    if model and home:
        raise click.UsageError("Specify either --model or --home, but not both.")
    click.get_current_context().with_resource(Interrupts(interrupt_main_thread))
    prompt = _read(prompt)
    with loading_torch(is_announced=False):  # A quick run prints nothing but the text.
        from peer.lm.export.loading import load_model
        from peer.lm.models.generation import generate_text

    with activity("loading the model"):
        found = load_model(expand_user(model or home or HOME), base=base)
    if raw:
        found.tokenizer.chat = None
    if not found.tokenizer.chat:
        click.echo(prompt, nl=False)
    context = found.run.data.sequence_length
    if found.run.is_pretrained:  # The model has been trained on longer sequences than those of this run.
        context = found.run.shape.context_length or sys.maxsize
    seed = random.getrandbits(32) if seed is None else seed
    with suppress(KeyboardInterrupt):
        for piece in generate_text(found.model, found.tokenizer, prompt, context, tokens, temperature, top_p, seed):
            click.echo(CONTROLS.sub("\N{REPLACEMENT CHARACTER}", piece), nl=False)
    click.echo()


def _read(prompt: str | None) -> str:
    """Return the prompt text.

    The text is read from standard input if `prompt` is "-", or if `prompt` is None and the input is not a terminal.
    """
    if prompt == "-" or (prompt is None and not sys.stdin.isatty()):
        raw = sys.stdin.buffer.read().removesuffix(b"\n")  # Remove the trailing newline that `echo` adds.
    else:
        raw = os.fsencode(prompt or "")
    return raw.decode(errors="replace")
