"""The model card of an exported model."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

lazy from huggingface_hub import CardData

from peer import __version__
from peer.lm.data import source
from peer.lm.export.model_source import ModelSource
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm, configs, quantization
from peer.lm.models.base_files import BaseFiles
from peer.lm.models.full_model import FullModel, multimodal_class
from peer.membership.credits import Credit, credit_rows
from peer.run.amendment import DataPhase
from peer.system.home import RUN_FILE

MIN_KEPT_SHARE = 0.9
"""Share of the update below which rounding to the base model's dtype causes a warning."""

CONTINUED_ADAPTER = (
    "an existing adapter, not the plain base model, so comparisons with the base model include what that adapter had "
    "already learned"
)


@dataclass(frozen=True)
class Layout:
    """What an export contains.

    Attributes:
        is_adapter: Whether it contains only an adapter.
        kept_share: If the weights have the base model's layout, the share of the update that rounding to its dtypes has
            kept. Otherwise None.
    """

    is_adapter: bool = False
    kept_share: float | None = None

    @property
    def has_base(self) -> bool:
        """Whether the export is loaded with the class of the base model."""
        return self.is_adapter or self.kept_share is not None

    def warnings(self, run: Manifest) -> list[str]:
        """Return the ways in which the export falls short of the trained model or of its base model."""
        if self.kept_share is not None and self.kept_share < MIN_KEPT_SHARE:
            return [
                f"rounding to the base model's dtype has kept only {self.kept_share:.0%} of the update, so this model "
                "is closer to the base model than the one that was trained; export it again with --float32"
            ]
        if self.has_base or not (run.init and run.init_hash):
            return []
        parts = "text model, without the other towers," if configs.is_multimodal(run.config) else "layers"
        return [
            f"the base model was not available, so this export contains only the trained {parts} in float32; for the "
            "base model's layout and untouched tensors, export it again with --base FOLDER"
        ]


def loading_code(run: Manifest, layout: Layout, folder: str, base_folder: str) -> list[str]:
    """Return the lines of Python that load an export.

    Args:
        run: The run's manifest.
        layout: What the export contains.
        folder: An expression for the export's folder.
        base_folder: An expression for the folder of an adapter's base model, which is used unless that is on the Hub.
    """
    kind = multimodal_class(run.config) if layout.has_base else None
    name = kind.__name__ if kind else "AutoModelForCausalLM"
    tokenizer = f"tokenizer = AutoTokenizer.from_pretrained({folder})"
    imports = f"from transformers import {name}, AutoTokenizer"
    if not (run.lora and layout.is_adapter):
        return [imports, f"model = {name}.from_pretrained({folder})", tokenizer]
    arguments = f"{run.lora.repository!r}, revision={run.lora.commit!r}" if run.lora.base else base_folder
    lines = ["from peft import PeftModel", imports]
    if run.is_4bit:
        text_model = causal_lm.build_on_meta(run.config)
        skipped = map(FullModel.of(run.config).full_name, quantization.skipped_layers(text_model))
        lines[-1] += ", BitsAndBytesConfig"
        lines.append(
            "nf4 = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type='nf4', bnb_4bit_use_double_quant=True, "
            f"llm_int8_skip_modules={list(skipped)})"
        )
        arguments += ", quantization_config=nf4"
    lines.append(f"base = {name}.from_pretrained({arguments})")
    return [*lines, f"model = PeftModel.from_pretrained(base, {folder})", tokenizer]


def model_card(found: ModelSource, run: Manifest, layout: Layout) -> str:
    """Return the model card in Markdown."""
    origin = run.lora or run.init
    title = run.name
    facts = [f"**Run:** `{run.run_id}`, defined in `{RUN_FILE}`"]
    if run.is_pretrained:  # Such a run is named after its base model.
        title = f"Fine-tune {run.run_id[:8]} of {run.name}"
        facts.append(f"**Base model:** {_code_span(origin.base) if origin and origin.base else 'a local model'}")
        facts.append(f"**License:** {_describe_license(origin)}")
    if continues_adapter(run):
        facts.append(f"**Started from:** {CONTINUED_ADAPTER}")
    facts += [
        f"**Trained parameters:** {_describe_method(run)}",
        f"**Data:** {_describe_phases(run, found.amendment.phases)}; peers may have used their own data instead",
        f"**Weights:** {found}",
        f"**Validation loss** (nats per token): {found.validation_loss}",
    ]
    if run.is_pretrained:
        facts.append(f"**Loss on general text**, which rises if a model forgets: {found.general_loss}")
    if layout.kept_share not in (None, 1.0):
        facts.append(f"**Rounding** to the base model's dtype has then kept {layout.kept_share:.1%} of the update")
    facts.append(f"**Verification:** {_describe_verification(found)}")
    code = loading_code(run, layout, "FOLDER", "BASE_FOLDER")
    blocks = [
        f"---\n{_metadata(run, layout)}\n---",
        f"# {_escape(title)}",
        *(f"> **Warning:** {warning}." for warning in (*found.warnings, *layout.warnings(run))),
        f"A causal language model, trained collaboratively with peerloom {__version__}.",
        "\n".join(f"- {each}" for each in facts),
        "\n".join(["```python", *code, "```"]),
    ]
    return "\n\n".join(blocks) + "\n" + _credit_table([each for each in found.credits if each.work], run.unit)


def continues_adapter(run: Manifest) -> bool:
    """Return whether a run has started from an adapter. New adapters come from the seed, and so have no checksum."""
    return bool(run.lora and run.init_hash)


def _metadata(run: Manifest, layout: Layout) -> str:
    """Return the YAML block from which the Hub reads a model's license and lineage."""
    origin = run.lora or run.init or BaseFiles(files=())
    licenses = list(map(_one_line, origin.license or ()))
    metadata = CardData(
        library_name="peft" if layout.is_adapter else "transformers",
        base_model=[origin.repository] if origin.repository else [],
        license=licenses[0] if len(licenses) == 1 else licenses or None,
        license_name=origin.license_name and _one_line(origin.license_name),
        license_link=origin.license_link and _one_line(origin.license_link),
        pipeline_tag="text-generation",
        tags=["peerloom", run.config["model_type"]],
    )
    return metadata.to_yaml("\n")


def _describe_license(origin: BaseFiles | None) -> str:
    if not (origin and (origin.license or origin.license_name or origin.license_link)):
        return "that of the base model, which this run has not recorded"
    parts = filter(None, (*(origin.license or ()), origin.license_name, origin.license_link))
    return f"that of the base model: {', '.join(map(_code_span, parts))}"


def _describe_method(run: Manifest) -> str:
    if run.lora is None:
        return "all weights"
    return f"LoRA of rank {run.lora.rank}{', on a base model that was quantized to 4 bits' if run.is_4bit else ''}"


def _describe_phases(run: Manifest, phases: Sequence[DataPhase]) -> str:
    later = (f"from round {each.round} on {describe_data(each.corpus)}" for each in phases)
    return ", then ".join([describe_data(run.data.corpus), *later])


def describe_data(sources: Sequence[str]) -> str:
    """Return the names of data sources as a Markdown code span, without local paths."""
    names = (Path(each.label).name if each.local else each.label for each in source.parse(sources))
    return _code_span(", ".join(names))


def _code_span(text: str) -> str:
    """Return a code span, without the backticks and line breaks that would terminate it."""
    return "`" + _one_line(text).replace("`", "'") + "`"


def _one_line(text: str) -> str:
    return " ".join(text.split())


def _escape(text: str) -> str:
    """Return text in which Markdown and HTML have no effect."""
    return re.sub(r"[\\`*_\[\]<>|~&#!]", r"\\\g<0>", _one_line(text))


def _describe_verification(found: ModelSource) -> str:
    evaluation = "evaluated on the exporting machine" if found.measurement else "not evaluated during the export"
    return f"{evaluation}; {found.standing.value}"


def _credit_table(credits: Sequence[Credit], unit: str) -> str:
    if not credits:
        return ""
    lines = ["", "## Members", "", f"| Name | {unit.capitalize()} in this model | Share |", "|---|---:|---:|"]
    lines += ["| " + " | ".join(map(_escape, row)) + " |" for row in credit_rows(credits)]
    return "\n".join(lines) + "\n"
