"""The model card of an exported model."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

from peer import __version__
from peer.lm.data import source
from peer.lm.export.model_source import ModelSource, PeerReport
from peer.lm.manifest import Manifest
from peer.lm.models import hub
from peer.membership.credits import Credit, credit_rows
from peer.system.home import RUN_FILE
from peer.system.units import counted

CARD_FILE = "README.md"

_4BIT_USAGE = """
The adapter was trained and evaluated on a 4-bit base model (QLoRA). To reproduce its outputs, load it as follows:

```python
from transformers import AutoModelForCausalLM, BitsAndBytesConfig

config = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True)
model = AutoModelForCausalLM.from_pretrained(FOLDER, quantization_config=config)
```
"""


def model_card(found: ModelSource, run: Manifest, merge: bool) -> str:
    """Return the model card in Markdown."""
    method = f"LoRA of rank {run.lora.rank} on {run.lora.base or 'a local model'}" if run.lora else "all weights"
    if run.is_4bit:
        method += ", which was quantized to 4 bits"
    base = run.lora.base.removeprefix(hub.HUB).partition("@")[0] if run.lora else ""
    warnings = "".join(f"> **Warning:** {warning}.\n\n" for warning in found.warnings)
    return f"""---
library_name: {"peft" if run.lora and not merge else "transformers"}
base_model: {json.dumps([base] if base else [])}
pipeline_tag: text-generation
tags: [peerloom, {run.config["model_type"]}]
---

# {run.name}

{warnings}A causal language model, trained collaboratively with peerloom {__version__}.

- **Run:** `{run.run_id}`, defined in `{RUN_FILE}`
- **Trained parameters:** {method}
- **Data:** {describe_data(run.data.corpus)}; peers may have used their own data instead
- **Weights:** {found}
- **Validation loss** (nats per token): {found.validation_loss}
- **Verification:** {_describe_verification(found)}
{_peer_table(found.peers)}{_4BIT_USAGE if run.is_4bit and not merge else ""}\
{_credit_table(found.credits, run.unit)}"""


def describe_data(sources: Sequence[str]) -> str:
    """Return the names of data sources as a Markdown code span, without local paths."""
    names = (Path(each.label).name if each.local else each.label for each in source.parse(sources))
    # Replace backticks and line breaks, which would terminate the code span.
    return "`" + " ".join(", ".join(names).replace("`", "'").split()) + "`"


def _describe_verification(found: ModelSource) -> str:
    evaluation = "evaluated on the exporting machine" if found.measurement else "not evaluated during the export"
    if found.is_agreed:
        return f"{evaluation}; at the end of the run, most peers were measured to hold this model"
    if not found.peers:
        return f"{evaluation}; the export did not ask other peers for their models"
    return f"{evaluation}; the models of {found.agreeing} of {counted(found.asked, 'randomly chosen peer')} agree"


def _peer_table(peers: Sequence[PeerReport]) -> str:
    if not peers:
        return ""
    lines = ["", "| Peer | Agrees | Measured loss | Round (self-reported) | Tokens (self-reported) |"]
    lines.append("|---|---|---:|---:|---:|")
    for peer in peers:
        loss = "" if peer.loss is None else f"{peer.loss:.4f}"
        lines.append(
            f"| `{peer.peer_id}` | {'yes' if peer.agrees else 'no'} | {loss} | {peer.round} | {peer.tokens:,} |"
        )
    return "\n".join(lines) + "\n"


def _credit_table(credits: Sequence[Credit], unit: str) -> str:
    if not credits:
        return ""
    lines = ["", "## Members", "", f"| Name | {unit.capitalize()} (self-reported) | Share |", "|---|---:|---:|"]
    lines += ["| " + " | ".join(row).replace("_", "\\_") + " |" for row in credit_rows(credits)]
    return "\n".join(lines) + "\n"
