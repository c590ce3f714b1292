"""`generate_text` yields the same text as transformers, in pieces of whole characters."""

from typing import Any

import pytest
import torch

from peer.lm.models import causal_lm, configs
from peer.lm.models.generation import generate_text
from peer.lm.models.tokenizer import load_tokenizer
from tests.lm.architectures import LLAMA

NANO = configs.resolve_config("gpt-nano") | {"n_layer": 1, "n_embd": 32, "n_positions": 48}
BYTES = load_tokenizer("bytes")
CONTEXT = 48
TEXT = "Ein Café, 漢字 und 👩‍🚀 … fin."


def write(model: torch.nn.Module, prompt: str, tokens: int = 20, **settings: Any) -> str:
    return "".join(generate_text(model, BYTES, prompt, CONTEXT, tokens, **settings))


@pytest.fixture(scope="module")
def model() -> torch.nn.Module:
    return causal_lm.build_model(NANO, seed=7)


@torch.no_grad()
def model_that_repeats(token: int) -> torch.nn.Module:
    model: Any = causal_lm.build_model(NANO, seed=7)
    model.transformer.ln_f.weight.zero_()
    model.transformer.ln_f.bias.copy_(100 * model.transformer.wte.weight[token])
    return model  # type: ignore[no-any-return]


def test_characters_are_streamed_when_complete(model: Any) -> None:
    script = iter(f"{TEXT}👩".encode())
    with model.lm_head.register_forward_hook(lambda *_: torch.eye(257)[next(script)].view(1, 1, -1)):
        assert list(generate_text(model, BYTES, "Hm: ", CONTEXT, len(TEXT.encode()) + 3, temperature=0)) == list(TEXT)


@pytest.mark.parametrize("kind", ["gpt2", "llama", "bloom", "mamba"])
def test_greedy_and_sampled_text_match_transformers(kind: str) -> None:
    config = {"model_type": kind, "vocab_size": 128, "max_position_embeddings": CONTEXT, "initializer_range": 0.5}
    model: Any = causal_lm.build_model(LLAMA | config, 0).eval()
    for temperature in (0, 0.7):
        torch.manual_seed(5)
        sampling = {"do_sample": True, "temperature": temperature, "top_p": 0.8, "top_k": 0} if temperature else {}
        expected = model.generate(torch.tensor([list(b"Once")]), max_new_tokens=10, eos_token_id=256, **sampling)
        assert write(model, "Once", 10, temperature=temperature, top_p=0.8, seed=5) == BYTES.decode(expected[0, 4:])


def test_seed_determines_the_text_and_the_global_generator_is_unchanged(model: torch.nn.Module) -> None:
    before = torch.random.get_rng_state()
    texts = [write(model, "Once", seed=seed) for seed in (1, 1, 2)]
    assert texts[0] == texts[1] != texts[2]
    assert torch.equal(torch.random.get_rng_state(), before)


def test_the_end_of_text_token_ends_the_text_and_is_not_part_of_it() -> None:
    assert write(model_that_repeats(BYTES.end_of_text), "Once", temperature=0) == ""


def test_generation_continues_past_the_context_length() -> None:
    text = write(model_that_repeats(ord("a")), "Once", tokens=CONTEXT + 30, temperature=0)
    assert text == "a" * (CONTEXT + 30)


def test_long_prompt_is_truncated_from_the_left(model: torch.nn.Module) -> None:
    prompt = "Call me Ishmael. Some years ago, never mind how long precisely. " * 4
    assert write(model, prompt, seed=3) == write(model, prompt[-CONTEXT // 2 :], seed=3)
