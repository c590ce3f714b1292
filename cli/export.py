"""peer export: export the model in transformers format."""

import gc
import logging
import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from peer.errors import PeerError, Unreachable
from peer.lm.daemon.config import Config, RunInputs
from peer.net.join_link import PREFIX
from peer.replica.checkpoints import checkpoint_list
from peer.system.cpu import release_freed_memory
from peer.system.home import HOME, Home
from peer.system.progress import activity, loading_torch
from peer.system.signals import Interrupts, interrupt_main_thread
from peer.system.units import size

from .help import (
    Command,
    base_option,
    bootstrap_option,
    checkpoint_option,
    examples,
    home_option,
    link_argument,
    option,
)

if TYPE_CHECKING:
    import torch

    from peer.lm.export.model_card import Layout
    from peer.lm.export.model_source import ModelSource
    from peer.lm.export.verification import Verifier
    from peer.lm.manifest import Manifest
    from peer.run.amendment import Amendment

logger = logging.getLogger("peer")


@click.command(
    name="export",
    cls=Command,
    short_help="Export the model in transformers format.",
    epilog=examples(
        "peer export my-model",
        "peer export my-model --checkpoint best --home ~/second-peer",
        "peer export our-model peerloom:3vQB7B6MrGQZaxCuFg4oh...",
        "peer export our-model --swarm",
    ),
)
@click.argument("out", type=click.Path(path_type=Path))
@link_argument
@home_option
@checkpoint_option
@option("--merge", is_flag=True, help="For a LoRA run, write the complete model instead of the adapter.")
@base_option
@option("--float32", is_flag=True, help="Do not round the trained weights to the dtype of the base model.")
@option("--data", metavar="SOURCE", help="Data to measure the loss on.  [default: the run's validation set]")
@option("--no-eval", is_flag=True, help="Do not measure the loss, which can take minutes for a large model on a CPU.")
@option(
    "--swarm",
    group="From the swarm",
    is_flag=True,
    help="Download the model from the run's peers, as LINK does, even if the home has it. No daemon is needed.",
)
@bootstrap_option
@activity("exporting")
def command(out: Path, swarm: bool, merge: bool, base: Path | None, float32: bool, **flags: Any) -> None:
    """Export a model in transformers format to the new folder OUT.

    The export is the run's model: the one on which it has ended, or else the one with the most work. If the home has
    that model, its latest checkpoint is used. Otherwise, or if a join link (LINK) is given, the model is downloaded
    from the run's peers. If the home may be behind and no peer is online, the command fails; --checkpoint latest then
    exports what the home has.

    The validation loss is measured first. An untrained or unverified model is written with a warning, and a model that
    is clearly worse than the initial weights is refused. A fine-tuned model is also compared with its base model on
    general text.

    The output folder contains the weights, configuration and tokenizer in transformers format, as well as a model card
    and the run's manifest. A fine-tuned model has the layout, the untouched tensors and the other files of its base
    model. The daemon does not need to be stopped. To download from an invitation-only run, use your personal link.
    """
    from_swarm = bool(swarm or flags["link"])
    _check_usage(out, from_swarm, flags)
    click.get_current_context().with_resource(Interrupts(interrupt_main_thread))
    config, home = _settings(flags)
    with loading_torch():
        from peer.lm.daemon.download import client_options, download_base, download_run
        from peer.lm.export.home_model import has_model_of_run
        from peer.lm.export.model_folder import check_free, write_model
        from peer.lm.manifest import Manifest

    check_free(out)
    if flags["link"] and config.link:
        folder = click.get_current_context().with_resource(tempfile.TemporaryDirectory(prefix="peer-link-"))
        run = download_run(config.link, config, Path(folder))
    else:
        run = Manifest.load(Home(config.home).manifest)
    is_chosen = from_swarm or flags["checkpoint"]
    if home and not is_chosen:
        with _advising_checkpoint(home):
            from_swarm = not has_model_of_run(home, run, client_options(run, config, home))
    if merge or not (run.lora and flags["no_eval"]):
        _check_memory(run, from_swarm, evaluates=not flags["no_eval"], merge=merge)
    base = _find_base(run, home, base)
    # An adapter refers to its base model by a path in the cache if that model is not on the Hub.
    is_base_served = run.lora is not None and not run.lora.base and run.lora.serve == "always"
    if (run.lora and merge) or (is_base_served and from_swarm):
        download_base(run, config, home)
    with _advising_checkpoint(home if from_swarm and not is_chosen else None):
        found = _verified_weights(run, config, home, out, from_swarm, flags)
    if run.is_pretrained and not flags["no_eval"]:
        found = _with_general_loss(found, run, config, home, base)
    if found.measurement or found.general:
        gc.collect()  # Free the model that measured the loss before another one is built.
    release_freed_memory()
    with activity("writing the model"):
        layout = write_model(found, run, out, merge, base, float32)
    _print_result(found, run, layout, out)


def _check_usage(out: Path, from_swarm: bool, flags: dict[str, Any]) -> None:
    if flags["data"] and flags["no_eval"]:
        raise click.UsageError("--data cannot be combined with --no-eval.")
    if flags["checkpoint"] and from_swarm:
        raise click.UsageError("--checkpoint cannot be combined with LINK or --swarm.")
    if str(out).startswith(PREFIX):
        raise click.UsageError("Specify the output folder before the link: peer export OUT LINK.")
    if flags["bootstrap"] and flags["checkpoint"]:
        raise click.UsageError("--bootstrap only applies to downloads; omit it, or omit --checkpoint.")


def _print_result(found: ModelSource, run: Manifest, layout: Layout, out: Path) -> None:
    from peer.lm.export.model_card import CONTINUED_ADAPTER, continues_adapter, loading_code

    click.echo(f"Wrote '{out}': run {run.name} at {found}.")
    if continues_adapter(run):
        click.echo(f"The run started from {CONTINUED_ADAPTER}.")
    click.echo(f"Validation loss: {found.validation_loss}.")
    if run.is_pretrained:
        click.echo(f"Loss on general text: {found.general_loss}.")
    for warning in (*found.warnings, *layout.warnings(run)):
        logger.warning("warning: %s", warning)
    click.echo("Load the adapter (requires peft and the base model):" if layout.is_adapter else "Load it with:")
    for line in loading_code(run, layout, repr(str(out)), repr(str(run.base_cache))):
        click.echo(f"  {line}")


@contextmanager
def _advising_checkpoint(home: Home | None) -> Iterator[None]:
    """Context manager that names the home's own model if that of the run cannot be had."""
    try:
        yield
    except Unreachable as error:
        if home is None or (saved := checkpoint_list.newest(home.path)) is None:
            raise
        raise Unreachable(
            f"{error}. Nothing was written. Repeat this command when a peer with the run's model is online, or add "
            f"--checkpoint latest to export this home's model of round {saved.round}"
        ) from error


def _find_base(run: Manifest, home: Home | None, given: Path | None) -> Path | None:
    """Return the verified folder of the base model that is given, or that a full fine-tuning run started from.

    Raises:
        PeerError: If a given folder is not the run's base model.
    """
    if run.lora:
        return run.lora.find_base(run.base_cache, given) if given else None
    if not (run.init and run.init_hash):
        if given:
            raise click.UsageError("This run has no base model; omit --base.")
        return None
    if given:
        return run.init.verified_folder(given)
    for source in filter(None, (RunInputs.load(home).init if home else "", run.init.base)):
        try:
            with activity(f"fetching the base model ({size(run.init.size_bytes)})"):
                return run.init.verified_folder(Path(source), wait=False)
        except PeerError as error:
            logger.warning("%s", error)
    return None


def _check_memory(run: Manifest, from_swarm: bool, evaluates: bool, merge: bool) -> None:
    """Raise `ConfigError` if this machine is too small for the export, or warn if too little memory is available."""
    from peer.lm.device import expected_backend
    from peer.lm.training.host_memory import export_need

    has_gpu = evaluates and expected_backend("auto").device.type == "cuda"
    if warning := export_need(run, from_swarm, has_gpu, merge, evaluates).check():
        logger.warning("%s", warning)


def _verified_weights(
    run: Manifest, config: Config, home: Home | None, out: Path, from_swarm: bool, flags: dict[str, Any]
) -> ModelSource:
    """Return the weights of a checkpoint, or those of the swarm, with their measured loss."""
    from peer.lm.daemon.download import client_options, download_amendment
    from peer.lm.export.loading import checkpoint_weights
    from peer.lm.export.swarm_weights import swarm_weights

    if not from_swarm:
        found = checkpoint_weights(Home(config.home), run, flags["checkpoint"])
        verifier = None if flags["no_eval"] else _verifier(run, config, home, flags["data"], found.amendment)
        return verifier.verify_checkpoint(found) if verifier else found
    options = client_options(run, config, home)
    verifier = None
    if not flags["no_eval"]:
        verifier = _verifier(run, config, home, flags["data"], download_amendment(run, config, home))
    # Store the download next to the output, because the system's temporary folder is often kept in memory.
    folder = next(each for each in (out, *out.absolute().parents) if os.path.isdir(each))
    return swarm_weights(run, options, verifier, folder, home.amendment(run.run_id) if home else None)


def _verifier(
    run: Manifest, config: Config, home: Home | None, data: str | None, amendment: Amendment
) -> Verifier | None:
    """Return a verifier for the run, or None if its validation set or its base model is unavailable.

    Raises:
        PeerError: If `data` is given and the loss cannot be measured on it.
    """
    from peer.lm.daemon.download import download_base
    from peer.lm.daemon.run_data import with_validation_data
    from peer.lm.export.model_card import describe_data
    from peer.lm.export.verification import Verifier, verified_tokens
    from peer.lm.training.evaluation import heldout_text, training_sample

    data_home = home or Home(HOME)
    device = _choose_device(home)
    try:
        with activity("reading the validation data"):
            local = run if data else with_validation_data(run, data_home.path, amendment.phases)
            tokenizer = run.load_tokenizer()
            cache = home.cache if home else None
            text = heldout_text(local, tokenizer, data, cache, verified_tokens(local))
            training = training_sample(local, tokenizer, cache) if run.is_pretrained and not data else None
        name = describe_data([data]) if data else f"the validation set of {describe_data(local.data.corpus)}"
        download_base(run, config, home)
        return Verifier(run, text, name, device, training)
    except PeerError as error:
        if data:
            raise
        logger.warning("the validation loss cannot be measured: %s", error)
        return None


def _with_general_loss(
    found: ModelSource, run: Manifest, config: Config, home: Home | None, base: Path | None
) -> ModelSource:
    """Return a fine-tuned model with its loss on general text, unless its base model is unavailable."""
    from peer.lm.daemon.download import download_base
    from peer.lm.export.verification import measure_forgetting

    if not (run.lora or base):
        return found
    gc.collect()  # Free the model that measured the validation loss.
    try:
        download_base(run, config, home)
        return replace(found, general=measure_forgetting(run, found.weights, base, _choose_device(home)))
    except PeerError as error:
        logger.warning("the loss on general text cannot be measured: %s", error)
        return found


def _choose_device(home: Home | None) -> torch.device:
    """Return the device for measurements. The GPU's memory is left to a running daemon."""
    from peer.lm.device import choose_device

    return choose_device("cpu" if (home or Home(HOME)).is_running else "auto")


def _settings(flags: dict[str, Any]) -> tuple[Config, Home | None]:
    """Load the export settings and locate the peer's home folder.

    Returns:
        A tuple of the export settings and the home folder. The folder is None if a join link is given without --home.

    Raises:
        ConfigError: If an option is invalid, or if no link is given and the home directory has never been used for
            training.
    """
    home = Home(Path(flags["home"])) if flags["home"] else None
    if flags["link"]:
        if home and not home.path.is_dir():
            raise click.UsageError(f"Home '{home.path}' does not exist; use a peer's home, or omit --home.")
        return Config.of({"model": "", "link": flags["link"], "bootstrap": flags["bootstrap"]}), home
    home = home or Home(HOME)
    home.check_trained(", or export from a join link")
    return Config.load({"home": str(home.path), "bootstrap": flags["bootstrap"]}), home
