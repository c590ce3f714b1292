"""The model families that peerloom fine-tunes, as tiny random models in the layout of their publishers.

Each folder has the publisher's class, tensor names, extra tensors and other files, a tokenizer with the family's
special tokens, and the family's real chat template, which TRL ships. Nothing here uses peerloom's code.
"""

import copy
import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from importlib.metadata import distribution
from pathlib import Path
from typing import Any

import torch
import transformers
from safetensors.torch import load_file, save_file
from tokenizers import AddedToken, pre_tokenizers, processors

VOCABULARY = 320
"""Number of embeddings. As in published models, it exceeds the number of tokens."""

WIDTH = 32


@dataclass(frozen=True, kw_only=True)
class Tokens:
    """A family's tokenizer.

    Attributes:
        kind: The transformers class whose normalizer and pre-tokenizer are used.
        named: The special tokens that have a role, such as ``eos_token``.
        special: The other special tokens.
        added: Tokens that are never split but are not special, so that decoding keeps them.
        adds_bos: Whether encoding a text prepends ``bos_token``.
        stop: The tokens in ``eos_token_id`` of generation_config.json.
    """

    kind: str = "TokenizersBackend"
    named: Mapping[str, Any]
    special: str
    added: str = ""
    adds_bos: bool = False
    stop: str


@dataclass(frozen=True, kw_only=True)
class Family:
    """A model family.

    Attributes:
        title: The name in the documentation.
        architecture: The class in ``architectures``.
        config: The contents of config.json. Like a published config, it leaves many values at their defaults.
        tokens: The tokenizer.
        template: The name of the chat template in TRL.
        dtype: The dtype of the saved weights.
        is_sharded: Whether the weights are split into several files.
        extra_tensors: The shapes of tensors in the checkpoint that the class does not load.
    """

    title: str
    architecture: str
    config: Mapping[str, Any]
    tokens: Tokens
    template: str
    dtype: torch.dtype = torch.bfloat16
    is_sharded: bool = False
    extra_tensors: Mapping[str, tuple[int, ...]] = field(default_factory=dict)

    @property
    def is_multimodal(self) -> bool:
        return "text_config" in self.config

    @property
    def chat_template(self) -> str:
        return Path(str(distribution("trl").locate_file(f"trl/chat_templates/{self.template}.jinja"))).read_text()

    def load(self, folder: Path, dtype: torch.dtype = torch.float32, **options: Any) -> Any:
        """Load a folder with the class that the publisher names, and fail if a tensor is missing."""
        model, report = getattr(transformers, self.architecture).from_pretrained(
            folder, dtype=dtype, output_loading_info=True, **options
        )
        assert not report["missing_keys"] and not report["mismatched_keys"], report
        return model

    def save(self, folder: Path) -> Path:
        """Write the model, its tokenizer and its other files to a folder, and return the folder."""
        tokenizer = _build_tokenizer(self.tokens)
        tokenizer.chat_template = self.chat_template
        tokenizer.save_pretrained(folder)
        ids = {f"{role}_id": getattr(tokenizer, f"{role}_id") for role in ("bos_token", "eos_token", "pad_token")}
        config = copy.deepcopy(dict(self.config))
        config.get("text_config", config).update(ids)
        self._save_weights(config, folder)
        config |= {"architectures": [self.architecture], "dtype": str(self.dtype).removeprefix("torch.")}
        stop = tokenizer.convert_tokens_to_ids(self.tokens.stop.split())
        others = {"config.json": config, "generation_config.json": ids | {"eos_token_id": stop, "do_sample": True}}
        if self.is_multimodal:
            others["preprocessor_config.json"] = {"do_resize": True, "size": {"height": 16, "width": 16}}
        for name, values in others.items():
            (folder / name).write_text(json.dumps(values, indent=2))
        (folder / "LICENSE").write_text(f"The license of {self.title}.\n")
        (folder / "README.md").write_text(f"---\nlicense: apache-2.0\n---\n# {self.title}\n")
        for reference in config.get("auto_map", {}).values():
            (folder / f"{reference.partition('.')[0]}.py").write_text("raise SystemExit('remote code was run')\n")
        return folder

    def _save_weights(self, config: dict[str, Any], folder: Path) -> None:
        with torch.random.fork_rng(devices=[]), torch.no_grad():
            torch.default_generator.manual_seed(0)
            settings = transformers.AutoConfig.for_model(**copy.deepcopy(config))
            model = getattr(transformers, self.architecture)(settings)
            # Freshly initialized norms, biases and gates are constants, which would hide a tensor that is not loaded.
            for weight in model.parameters():
                weight.add_(0.1 * torch.randn_like(weight))
            extra = {name: torch.randn(shape).to(self.dtype) for name, shape in self.extra_tensors.items()}
        model.to(self.dtype).save_pretrained(folder, max_shard_size="40KB" if self.is_sharded else "1GB")
        last = max(folder.glob("*.safetensors"))
        tensors = {name: each.clone() for name, each in load_file(last).items()}
        save_file(tensors | extra, last, metadata={"format": "pt"})
        if self.is_sharded:
            index = json.loads((folder / "model.safetensors.index.json").read_text())
            index["weight_map"] |= dict.fromkeys(extra, last.name)
            index["metadata"]["total_size"] += sum(each.nbytes for each in extra.values())
            (folder / "model.safetensors.index.json").write_text(json.dumps(index, indent=2))


def read_tensors(folder: Path) -> dict[str, torch.Tensor]:
    """Return the tensors of a model folder under the names that they have in its files."""
    return {name: each for path in sorted(folder.glob("model*.safetensors")) for name, each in load_file(path).items()}


def _build_tokenizer(tokens: Tokens) -> Any:
    """Return a tokenizer with one token for each byte, and a few merges that cross the edges of a message."""
    if tokens.kind == "GemmaTokenizer":
        space, newline = "▁", "\n"
        alphabet = [*tokens.named.values(), *(f"<0x{byte:02X}>" for byte in range(256)), *"▁\nadefhirst"]
    else:
        space, newline = "Ġ", "Ċ"
        alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    merges = [(newline, newline), *((space, letter) for letter in "adft"), ("h", "e"), ("r", "e"), ("i", "s")]
    vocabulary = {token: at for at, token in enumerate([*alphabet, *map("".join, merges)])}
    if tokens.kind == "TokenizersBackend":
        byte_level = transformers.GPT2Tokenizer(vocabulary, merges, unk_token=None, bos_token=None, eos_token=None)
        tokenizer = transformers.TokenizersBackend(tokenizer_object=byte_level.backend_tokenizer, **tokens.named)
    else:
        tokenizer = getattr(transformers, tokens.kind)(vocab=vocabulary, merges=merges, **tokens.named)
    tokenizer.add_tokens([AddedToken(each, special=True, normalized=False) for each in tokens.special.split()])
    tokenizer.add_tokens([AddedToken(each, special=False, normalized=False) for each in tokens.added.split()])
    if tokens.adds_bos:
        bos = tokenizer.bos_token
        tokenizer.backend_tokenizer.post_processor = processors.TemplateProcessing(
            single=f"{bos} $A", pair=f"{bos} $A {bos} $B", special_tokens=[(bos, tokenizer.bos_token_id)]
        )
    assert len(tokenizer) < VOCABULARY
    return tokenizer


_TAGS = "<think> </think> <tool_call> </tool_call> <tool_response> </tool_response>"
_QWEN_TOKENS: dict[str, Any] = {
    "named": {"eos_token": "<|im_end|>", "pad_token": "<|endoftext|>", "unk_token": None},
    "special": "<|im_start|> <|vision_start|> <|vision_end|> <|image_pad|> <|video_pad|>",
    "added": _TAGS,
    "stop": "<|im_end|> <|endoftext|>",
}
_GEMMA_NAMED = {f"{role}_token": f"<{role}>" for role in ("pad", "eos", "bos", "unk", "mask")}
_GEMMA_3_TOKENS = Tokens(
    kind="GemmaTokenizer",
    named=_GEMMA_NAMED,
    special="<start_of_turn> <end_of_turn> <start_of_image> <end_of_image>",
    adds_bos=True,
    stop="<eos> <end_of_turn>",
)

_TEXT = {
    "vocab_size": VOCABULARY,
    "hidden_size": WIDTH,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 8,
}
_CONTEXT = {"max_position_embeddings": 4096}
_TOWER = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
_SLIDING = {"sliding_window": 8, "layer_types": ["sliding_attention", "full_attention"]}
_GEMMA_3 = _TEXT | _SLIDING | {"model_type": "gemma3_text", "query_pre_attn_scalar": 8}

FAMILIES = {
    "llama3": Family(
        title="Llama 3",
        architecture="LlamaForCausalLM",
        config=_TEXT
        | _CONTEXT
        | {"model_type": "llama", "tie_word_embeddings": True, "rope_theta": 500000.0}
        | {
            "rope_scaling": {"rope_type": "llama3", "factor": 32.0, "original_max_position_embeddings": 128}
            | {"low_freq_factor": 1.0, "high_freq_factor": 4.0}
        },
        tokens=Tokens(
            named={"bos_token": "<|begin_of_text|>", "eos_token": "<|eot_id|>"},
            special="<|end_of_text|> <|start_header_id|> <|end_header_id|> <|eom_id|> <|python_tag|>",
            adds_bos=True,
            stop="<|end_of_text|> <|eom_id|> <|eot_id|>",
        ),
        template="llama3_2",
    ),
    "qwen3": Family(
        title="Qwen3",
        architecture="Qwen3ForCausalLM",
        config=_TEXT | _CONTEXT | {"model_type": "qwen3"},
        tokens=Tokens(kind="Qwen2Tokenizer", **_QWEN_TOKENS),
        template="qwen3",
        dtype=torch.float32,
    ),
    "qwen3_5": Family(
        title="Qwen3.5",
        architecture="Qwen3_5ForConditionalGeneration",
        config={
            "model_type": "qwen3_5",
            "tie_word_embeddings": False,
            "text_config": _TEXT
            | _CONTEXT
            | {"model_type": "qwen3_5_text", "layer_types": ["linear_attention", "full_attention"], "head_dim": 32}
            | {"linear_key_head_dim": 8, "linear_value_head_dim": 8, "mtp_num_hidden_layers": 1}
            | {"linear_num_key_heads": 2, "linear_num_value_heads": 4}
            | {"rope_parameters": {"rope_type": "default", "rope_theta": 1e7, "mrope_section": [2, 1, 1]}},
            "vision_config": {"depth": 1, "hidden_size": 16, "intermediate_size": 16, "num_heads": 2}
            | {"patch_size": 4, "out_hidden_size": WIDTH, "num_position_embeddings": 16},
        },
        tokens=Tokens(kind="Qwen3_5Tokenizer", **_QWEN_TOKENS),
        template="qwen3_5_think",
        is_sharded=True,
        extra_tensors={
            "mtp.fc.weight": (WIDTH, 2 * WIDTH),
            "mtp.layers.0.mlp.down_proj.weight": (WIDTH, 64),
            "mtp.norm.weight": (WIDTH,),
        },
    ),
    "gemma3_text": Family(
        title="Gemma 3 (text only)",
        architecture="Gemma3ForCausalLM",
        config=_GEMMA_3 | _CONTEXT,
        tokens=_GEMMA_3_TOKENS,
        template="gemma3",
    ),
    "gemma3": Family(
        title="Gemma 3",
        architecture="Gemma3ForConditionalGeneration",
        config={
            "model_type": "gemma3",
            "mm_tokens_per_image": 4,
            "text_config": _GEMMA_3,
            "vision_config": _TOWER
            | {"model_type": "siglip_vision_model", "image_size": 16, "patch_size": 4, "vision_use_head": False},
        },
        tokens=_GEMMA_3_TOKENS,
        template="gemma3",
        is_sharded=True,
    ),
    "gemma4": Family(
        title="Gemma 4",
        architecture="Gemma4ForConditionalGeneration",
        config={
            "model_type": "gemma4",
            "text_config": _TEXT
            | _CONTEXT
            | {"model_type": "gemma4_text", "num_hidden_layers": 4, "num_kv_shared_layers": 2, "global_head_dim": 16}
            | {"sliding_window": 8, "layer_types": ["sliding_attention", "full_attention"] * 2}
            | {"vocab_size_per_layer_input": VOCABULARY, "hidden_size_per_layer_input": 8}
            | {"final_logit_softcapping": 2.0},
            "vision_config": _TOWER
            | {"num_key_value_heads": 2, "head_dim": 8, "patch_size": 4, "position_embedding_size": 16},
            "audio_config": {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
            | {"subsampling_conv_channels": [8, 4], "output_proj_dims": 16},
        },
        tokens=Tokens(
            kind="GemmaTokenizer",
            named=_GEMMA_NAMED,
            special="<|turn> <turn|> <|channel> <channel|> <|think|> <|tool> <tool|> <|tool_call> <tool_call|> "
            '<|tool_response> <tool_response|> <|"|> <|image|> <|audio|> <|video|>',
            adds_bos=True,
            stop="<eos> <turn|> <|tool_response>",
        ),
        template="gemma4_v5",
        # The layers that reuse the keys and values of earlier layers still have projections in the checkpoint.
        extra_tensors={f"model.language_model.layers.2.self_attn.{each}_proj.weight": (16, WIDTH) for each in "kv"},
    ),
    "phi4_mini": Family(
        title="Phi-4-mini",
        architecture="Phi3ForCausalLM",
        config={key: value for key, value in _TEXT.items() if key != "head_dim"}
        | {"model_type": "phi3", "tie_word_embeddings": True, "partial_rotary_factor": 0.75, "sliding_window": 262144}
        | {"max_position_embeddings": 131072, "original_max_position_embeddings": 4096}
        | {"rope_scaling": {"type": "longrope", "short_factor": [1.0, 1.0, 1.0], "long_factor": [1.0, 2.0, 4.0]}}
        | {
            "auto_map": {
                "AutoConfig": "configuration_phi3.Phi3Config",
                "AutoModelForCausalLM": "modeling_phi3.Phi3ForCausalLM",
            }
        },
        tokens=Tokens(
            named=dict.fromkeys(("bos_token", "eos_token", "pad_token", "unk_token"), "<|endoftext|>"),
            special="<|assistant|> <|end|> <|user|> <|system|>",
            added="<|tool|> <|/tool|> <|tool_call|> <|/tool_call|> <|tool_response|>",
            stop="<|end|> <|endoftext|>",
        ),
        template="phi4_mini",
        is_sharded=True,
    ),
    "ministral3": Family(
        title="Ministral 3",
        architecture="Mistral3ForConditionalGeneration",
        config={
            "model_type": "mistral3",
            "image_token_index": VOCABULARY - 1,
            "text_config": _TEXT
            | _CONTEXT
            | {"model_type": "ministral3", "tie_word_embeddings": True}
            | {
                "rope_parameters": {"rope_type": "yarn", "rope_theta": 1e6, "factor": 16.0, "mscale": 1.0}
                | {"mscale_all_dim": 1.0, "original_max_position_embeddings": 256, "llama_4_scaling_beta": 0.1}
            },
            "vision_config": _TOWER | {"model_type": "pixtral", "head_dim": 8, "image_size": 16, "patch_size": 4},
        },
        tokens=Tokens(
            named={"bos_token": "<s>", "eos_token": "</s>", "pad_token": "<pad>", "unk_token": "<unk>"},
            special="[INST] [/INST] [SYSTEM_PROMPT] [/SYSTEM_PROMPT] [AVAILABLE_TOOLS] [/AVAILABLE_TOOLS] [TOOL_CALLS] "
            "[ARGS] [TOOL_RESULTS] [/TOOL_RESULTS] [THINK] [/THINK] [MODEL_SETTINGS] [/MODEL_SETTINGS] [IMG]",
            adds_bos=True,
            stop="</s>",
        ),
        template="mistral_medium_3_5",  # TRL has no template of Ministral 3. This one has the same format.
    ),
    "qwen3_moe": Family(
        title="Qwen3-MoE",
        architecture="Qwen3MoeForCausalLM",
        config=_TEXT
        | _CONTEXT
        | {"model_type": "qwen3_moe", "num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16}
        | {"norm_topk_prob": True, "output_router_logits": False, "router_aux_loss_coef": 0.001},
        tokens=Tokens(kind="Qwen2Tokenizer", **_QWEN_TOKENS),
        template="qwen3",
        is_sharded=True,
    ),
    "nemotron_h": Family(
        title="Nemotron 3 Nano",
        architecture="NemotronHForCausalLM",
        config=_TEXT
        | _CONTEXT
        | {"model_type": "nemotron_h", "hybrid_override_pattern": "ME*-", "num_hidden_layers": 4}
        | {"mamba_num_heads": 4, "mamba_head_dim": 16, "ssm_state_size": 8, "n_groups": 2, "chunk_size": 16}
        | {"n_routed_experts": 4, "moe_intermediate_size": 16, "moe_shared_expert_intermediate_size": 16}
        | {"time_step_limit": [0.0, float("inf")]}
        | {
            "auto_map": {
                "AutoConfig": "configuration_nemotron_h.NemotronHConfig",
                "AutoModelForCausalLM": "modeling_nemotron_h.NemotronHForCausalLM",
            }
        },
        tokens=Tokens(
            named={"bos_token": "<s>", "eos_token": "<|im_end|>", "unk_token": "<unk>"},
            special="</s> <|im_start|>",
            added=_TAGS,
            stop="</s> <|im_end|>",
        ),
        template="nemotron_3_nano",
    ),
}
"""The families by a short name, which is also the id of their tests."""
