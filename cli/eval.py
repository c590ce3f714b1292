"""peer eval: evaluate a model on validation data."""

import json
import math
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from peer.lm import EVALUATED_TOKENS
from peer.lm.daemon.config import Config
from peer.lm.models import hub
from peer.system.files import expand_user
from peer.system.home import HOME
from peer.system.progress import activity, loading_torch
from peer.system.signals import Interrupts, interrupt_main_thread
from peer.system.units import size

from .help import Command, base_option, checkpoint_option, examples, option

if TYPE_CHECKING:
    from peer.lm.training.evaluation import EvaluationResult


@click.command(
    name="eval",
    cls=Command,
    short_help="Evaluate a model on validation data.",
    epilog=examples("peer eval", "peer eval our-model --json", "peer eval hf:openai-community/gpt2 --data ~/test.txt"),
)
@click.argument("model", type=click.Path(path_type=Path), required=False)
@option("--home", type=click.Path(path_type=Path), metavar="FOLDER", help=f"The peer's home folder.  [default: {HOME}]")
@checkpoint_option
@base_option
@option("--data", metavar="SOURCE", help="Data to evaluate on, in any format that `peer join --data` accepts.")
@option(
    "--tokens",
    type=click.IntRange(1),
    default=EVALUATED_TOKENS,
    metavar="N",
    help=f"Maximum number of tokens to evaluate.  [default: {EVALUATED_TOKENS:,}]",
)
@option("--device", default="auto", metavar="NAME", help="Device: auto, cpu, cuda, cuda:1 or mps.  [default: auto]")
@option("--json", "as_json", is_flag=True, help="Print the results as a JSON object.")
@activity("evaluating")
def command(
    model: Path | None,
    home: Path | None,
    checkpoint: str | None,
    base: Path | None,
    data: str | None,
    tokens: int,
    device: str,
    as_json: bool,
) -> None:
    """Compute the mean loss, perplexity and bits per byte of MODEL on its run's validation set.

    MODEL can be a peer's home folder, or a model or LoRA adapter, in a folder or on the Hugging Face Hub
    (hf:OWNER/NAME). By default, the local peer's model is evaluated. The peer does not need to be stopped. For an
    exported model that was trained on local files, use --home to select a peer that has those files.
    """
    if model and home and not any(expand_user(model).glob("*config.json")) and not hub.is_on_hub(model):
        raise click.UsageError("--home can be combined with MODEL only if MODEL is an exported model.")
    model = model or home
    click.get_current_context().with_resource(Interrupts(interrupt_main_thread))
    Config.of({"device": device})  # Validate the device name.
    with loading_torch():
        from peer.lm.daemon.run_data import DataSources, with_own_batch, with_validation_data
        from peer.lm.device import choose_device
        from peer.lm.export.loading import load_model
        from peer.lm.models.adapter_files import is_adapter
        from peer.lm.training.evaluation import evaluate, heldout_text

    where = choose_device(device)
    found = load_model(expand_user(model or HOME), checkpoint, base)
    data_home = home if found.round is None else model  # `round` is set only for models loaded from a home
    if data:
        run = with_own_batch(found.run, DataSources((data,), ()), cache=None)
    else:
        run = with_validation_data(found.run, data_home or HOME)
    text = heldout_text(run, found.tokenizer, data, found.cache, tokens)
    length = max(1, min(run.data.sequence_length, len(text) - 1))
    result = evaluate(found.model, text, found.tokenizer, length, where, tokens)
    name = data or run.data.description
    facts: dict[str, Any] = {
        "model": str(model or HOME),
        "run_id": found.run_id,
        "round": found.round,
        "data": name,
        "sequence_length": length,
        "loss": result.loss,
        "perplexity": result.perplexity,
        "bits_per_byte": result.bits_per_byte,
        "tokens": result.tokens,
        "of_tokens": result.of,
        "bytes": result.bytes,
    }
    if as_json:
        _print_json(facts)
        return
    when = "" if found.round is None else f" at round {found.round}"
    label = f"run {found.run.name}" if found.run_id else found.run.name
    if model and is_adapter(hub.local_folder(expand_user(model), with_weights=False)):
        label = f"adapter '{model}' of {label}"
    click.echo(f"{label}{when}, on {'' if data else 'the validation set of '}{name}:")
    _print_result(result, length)


def _print_json(facts: dict[str, Any]) -> None:
    finite = {key: None if isinstance(each, float) and not math.isfinite(each) else each for key, each in facts.items()}
    click.echo(json.dumps(finite))


def _print_result(result: EvaluationResult, length: int) -> None:
    click.echo(f"  loss           {result.loss:.4f} nats per token")
    click.echo(f"  perplexity     {result.perplexity:.3f}")
    click.echo(f"  bits per byte  {result.bits_per_byte:.4f}")
    whole = f" of {result.of:,}" if result.of - result.tokens > length else ""
    click.echo(f"  evaluated      {result.tokens:,}{whole} tokens, {size(result.bytes)}, in windows of {length}")
