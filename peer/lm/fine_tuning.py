"""Derives a new run from a pretrained model or an adapter. See docs/fine-tuning.md for the defaults."""

import os
import re
import shlex
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from peer.errors import ConfigError, Unreachable
from peer.lm.export.exported_run import read_continued_run
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm, configs, hub, tokenizer
from peer.lm.models.adapter_files import base_model_of, is_adapter, read_adapter, read_rank
from peer.lm.models.adapter_tokenizer import tokenizer_folder
from peer.lm.models.base_files import BaseFiles
from peer.lm.models.lora import LoraConfig
from peer.lm.models.redistribution import choose_serving
from peer.lm.optim.config import InnerConfig
from peer.replica.state import hash_tensors
from peer.run.definition import OuterConfig
from peer.run.schedule import ScheduleConfig
from peer.system.home import RUN_FILE

FINE_TUNING_LR = 0.1
"""Factor applied to the preset's learning rate when fine-tuning.

The unscaled learning rate would degrade the pretrained weights.
"""

FINE_TUNING_BETA1 = 0.5
"""AdamW's β₁ when fine-tuning. With 0.9, the outer momentum needs a lag of 40 steps, too long for a short run."""

FINE_TUNING_OUTER = OuterConfig(max_lr_scale=3.0)
"""The general rule for the step size, with a lower limit than that of the presets. See docs/fine-tuning.md."""

FINE_TUNING_SCHEDULE = ScheduleConfig("wsd", warmup_rounds=0.004, decay_rounds=0.7)
"""The schedule of the GPU presets, for a run of one round."""

LORA_EPOCHS, LORA_BATCH, LORA_LENGTH, LORA_ROUND_S = 3.0, 4, 1024, 60.0
"""Defaults for a LoRA run: number of epochs, batch size, sequence length, and round duration in seconds."""


def define_fine_tuning(
    init: Path,
    model: str = "",
    rank: int | None = None,
    serve_base: bool | None = None,
    load_in_4bit: bool = False,
    base: Path | None = None,
) -> Manifest:
    """Return a run that fine-tunes a pretrained model.

    Args:
        init: A folder or hf:OWNER/NAME. If the model was exported with `peer export`, the new run inherits the
            settings of the original run. An adapter is trained further.
        model: If given, the model configuration to use instead of the folder's config.json.
        rank: If given, LoRA adapters of this rank are trained instead of all weights. An adapter is widened to it.
        serve_base: Whether peers serve the base model of a LoRA run (see `peer.lm.models.redistribution`).
        load_in_4bit: Whether the base model of a LoRA run is quantized.
        base: If `init` is an adapter, the base model to use instead of the one that it names.

    Raises:
        PeerError: If the model cannot be downloaded or loaded.
    """
    check_adapter_base(init, base)
    run = plan_fine_tuning(init, model, rank, load_in_4bit, base).with_max_speed()
    folder = hub.local_folder(origin := base_model_of(init, base))
    if run.lora is None:
        init_hash = causal_lm.weights_hash_of_folder(folder, run.config)
        return replace(run, init_hash=init_hash, init=BaseFiles(files=()).with_files_of(origin)).check()
    causal_lm.check_folder(folder, run.config)
    lora = run.lora.with_files_of(origin)
    if run.lora.files:  # An exported adapter knows its base model, of which --base is only a copy.
        run.lora.check_files(lora.files, origin)
        lora = run.lora if base and run.lora.base else lora
    lora = replace(lora, serve=choose_serving(Path(lora.base or origin), serve_base))
    return replace(run, lora=lora, init=None).check()


def check_adapter_base(init: Path, base: Path | None) -> None:
    """Raise `ConfigError` if an adapter from the Hub would bring a local or private model into a run by itself."""
    if base or not hub.is_on_hub(init) or (origin := base_model_of(init)) == init:
        return
    if hub.is_on_hub(origin):
        with suppress(hub.PrivateModel):
            hub.local_folder(origin, with_weights=False, is_chosen=False)
            return
    raise ConfigError(
        f"the adapter '{init}' needs the base model '{origin}', which is not public, so it is used only if you name "
        f"it; if the run's members may receive it, add --base {shlex.quote(str(origin))}"
    )


def plan_fine_tuning(
    init: Path, model: str = "", rank: int | None = None, load_in_4bit: bool = False, base: Path | None = None
) -> Manifest:
    """Return the run of `define_fine_tuning` without downloading or reading any weights but those of an adapter.

    The result lacks the checksums of the model, so it cannot be started or saved. It suffices to estimate the memory
    of the run and to format its data.

    Raises:
        PeerError: If the model's configuration or tokenizer is unavailable, or if an adapter is not supported.
    """
    if is_adapter(hub.local_folder(init, with_weights=False)):
        if model:
            raise ConfigError(f"'{init}' is an adapter, whose base model sets the configuration; omit --model")
        return _from_adapter(init, rank, load_in_4bit, base)
    if load_in_4bit and not rank:
        raise ConfigError("--load-in-4bit freezes the model, so it needs adapters; add --lora 16")
    return _from_model(init, model, rank, load_in_4bit)


def _from_model(
    init: Path, model: str, rank: int | None, load_in_4bit: bool, other_tokenizer: Path | None = None
) -> Manifest:
    """Return the run that fine-tunes a complete model. `other_tokenizer` is a folder."""
    folder = hub.local_folder(init, with_weights=False)
    if os.path.exists(folder / "config.json") and (run := read_continued_run(init)):
        if model or run.init:  # An export may lack parts of its run's base model.
            run = replace(run, config=configs.resolve_config(model or str(folder)))
        if run.data.paths:
            raise ConfigError(
                f"'{folder / RUN_FILE}' refers to the local path {run.data.paths[0]!r}; rename that manifest, "
                "and specify the data with --data"
            )
        if other_tokenizer:
            run = replace(run, tokenizer=str(other_tokenizer / tokenizer.FILE), chat=None)
    else:
        # Use plain AdamW, because most published models were trained with it. The preset's learning rate scales are
        # intended for randomly initialized weights.
        run = _with_fine_tuning_defaults(Manifest.from_folder(other_tokenizer or folder, model or str(folder)))
    causal_lm.check_unquantized(init, run.config)
    if rank or hub.is_on_hub(init):
        words = re.findall("[A-Za-z0-9][A-Za-z0-9._]*", init.name.removeprefix(hub.HUB).partition("@")[0])
        run = replace(run, name="-".join(words)[:64] or run.name)
    if rank:
        return replace(_with_lora_defaults(run), lora=LoraConfig(rank=rank, load_in_4bit=load_in_4bit, files=()))
    # The adapters have been merged into the model. Their learning rate is too high for full fine-tuning.
    if run.lora:
        run = _with_fine_tuning_defaults(replace(run, lora=None))
    return run


def _from_adapter(init: Path, rank: int | None, load_in_4bit: bool, base: Path | None) -> Manifest:
    """Return the run that trains an adapter further."""
    own_rank = read_rank(init)
    if rank and rank < own_rank:
        raise ConfigError(f"the adapter in '{init}' has the rank {own_rank}, which cannot be lowered; omit --lora")
    rank = rank or own_rank
    run = read_continued_run(init)
    if run and run.lora and not run.data.paths:  # The batch is reset, because it was fitted to other data.
        lora = replace(run.lora, rank=rank, load_in_4bit=load_in_4bit or run.is_4bit)
        run = replace(run, data=_with_lora_defaults(run).data, lora=lora)
    else:
        run = _from_base_model(init, rank, load_in_4bit, base)
    return replace(run, init_hash=hash_tensors(read_adapter(init, run.build_on_meta(), run.config)))


def _from_base_model(adapter: Path, rank: int, load_in_4bit: bool, base: Path | None) -> Manifest:
    """Return a run on the base model of an adapter, with the adapter's tokenizer if it has one."""
    origin = base_model_of(adapter, base)
    try:
        folder = hub.local_folder(origin, with_weights=False)
        if is_adapter(folder):
            raise ConfigError("it is itself an adapter")
        causal_lm.check_unquantized(origin, configs.resolve_config(str(folder)))
    except (ConfigError, Unreachable) as error:  # A relative path that does not exist here looks like a Hub name.
        kind = Unreachable if isinstance(error, Unreachable) else ConfigError
        raise kind(
            f"the adapter in '{adapter}' needs the base model '{origin}', but {error}. To name a complete model as its "
            "base, add --base FOLDER or --base hf:OWNER/NAME"
        ) from error
    own = tokenizer_folder(hub.local_folder(adapter, with_weights=False), folder)
    return _from_model(origin, "", rank, load_in_4bit, own)


def _with_fine_tuning_defaults(run: Manifest) -> Manifest:
    schedule = FINE_TUNING_SCHEDULE.stretched(run.rounds)
    inner = InnerConfig(lr=run.inner.lr * FINE_TUNING_LR, beta1=FINE_TUNING_BETA1)
    return replace(run, inner=inner, outer=FINE_TUNING_OUTER, schedule=schedule)


def _with_lora_defaults(run: Manifest) -> Manifest:
    data = replace(run.data, batch=LORA_BATCH, sequence_length=run.shape.limit_length(LORA_LENGTH))
    width = run.shape.width
    inner = InnerConfig(lr=round(1 / max(512, width), 5), beta1=FINE_TUNING_BETA1, weight_decay=0.0)
    run = replace(run, init_hash="", data=data, inner=inner, outer=FINE_TUNING_OUTER)
    run = replace(run, exchange=replace(run.exchange, non_iid=True))
    return replace(run, round_seconds=LORA_ROUND_S, inner_steps=None).with_length(None, LORA_EPOCHS, None)
