"""`peer.lm.models.causal_lm`: config and seed determine a model, whose loss is the next-token cross entropy."""

import hashlib
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from peer.errors import ConfigError
from peer.lm.models import causal_lm, configs
from peer.lm.models.causal_lm import PortableRandomInit
from peer.replica.state import hash_tensors
from tests.lm.architectures import LLAMA

TINY: dict[str, Any] = {
    "model_type": "gpt2",
    "n_layer": 2,
    "n_embd": 16,
    "n_head": 2,
    "n_positions": 12,
    "vocab_size": 40,
    "bos_token_id": 39,
    "eos_token_id": 39,
}


def weights(model: torch.nn.Module) -> dict[str, Tensor]:
    return dict(model.named_parameters())


def random_tokens(*shape: int) -> Tensor:
    return torch.randint(0, 40, shape, generator=torch.Generator().manual_seed(0))


# ------------------------------------------------------------------ initial weights


def test_the_seed_alone_determines_the_weights() -> None:
    first = causal_lm.weights_hash(causal_lm.build_model(TINY, 1))
    torch.rand(3)
    assert causal_lm.weights_hash(causal_lm.build_model(TINY, 1)) == first
    assert causal_lm.weights_hash(causal_lm.build_model(TINY, 2)) != first


@pytest.mark.parametrize("config", [TINY, LLAMA | {"attention_bias": True}])
def test_a_model_that_is_built_for_loading_lacks_only_the_trained_parameters(config: dict[str, Any]) -> None:
    expected, found = causal_lm.build_model(config, 1), causal_lm.build_for_loading(config, 1)
    found.load_state_dict(weights(expected), strict=False)
    tokens = torch.arange(8)[None]
    assert torch.equal(found(tokens).logits, expected(tokens).logits)


def test_building_does_not_change_the_global_generators() -> None:
    before, numpy_before = torch.random.get_rng_state(), np.random.get_state(legacy=False)
    causal_lm.build_model(TINY, 1)
    causal_lm.build_on_meta(TINY)
    assert torch.equal(torch.random.get_rng_state(), before)
    np.testing.assert_equal(np.random.get_state(legacy=False), numpy_before)


def test_initial_weights_have_the_standard_deviation_of_gpt2() -> None:
    model = weights(causal_lm.build_model(configs.resolve_config("gpt-nano"), 0))
    spread = {name.removeprefix("transformer."): float(weight.detach().std()) for name, weight in model.items()}
    assert spread["wte.weight"] == pytest.approx(0.02, rel=0.05)
    assert spread["h.0.attn.c_attn.weight"] == pytest.approx(0.02, rel=0.05)
    assert spread["h.4.mlp.c_proj.weight"] == pytest.approx(0.02 / (2 * 5) ** 0.5, rel=0.05)  # 5 layers
    assert spread["h.0.attn.c_attn.bias"] == 0
    assert bool((model["transformer.ln_f.weight"] == 1).all())


def test_a_model_is_float32_on_the_cpu_in_training_mode() -> None:
    with torch.device("meta"):
        model = causal_lm.build_model(TINY | {"dtype": "bfloat16"}, 0)
    assert model.training
    assert {(weight.dtype, weight.device.type) for weight in model.parameters()} == {(torch.float32, "cpu")}


def test_a_model_on_the_meta_device_has_the_same_names_and_shapes() -> None:
    model, meta = causal_lm.build_model(TINY, 0), causal_lm.build_on_meta(TINY)
    shapes, meta_shapes = ([(name, each.shape) for name, each in weights(one).items()] for one in (model, meta))
    assert shapes == meta_shapes
    assert {each.device.type for each in meta.parameters()} == {"meta"}


@pytest.mark.parametrize(
    "config",
    [
        TINY | {"embd_pdrop": 0.5, "attn_pdrop": 0.5, "resid_pdrop": 0.5},
        TINY,  # transformers' default is 0.1
        LLAMA | {"attention_dropout": 0.5},
    ],
)
def test_there_is_no_dropout(config: dict[str, Any]) -> None:
    model = causal_lm.build_model(config, 0)
    rows = random_tokens(3, 9)
    training = causal_lm.loss(model, rows[:, :-1], rows[:, 1:])
    assert torch.equal(causal_lm.loss(model.eval(), rows[:, :-1], rows[:, 1:]), training)


def test_the_loss_of_a_bfloat16_model_is_computed_in_float32() -> None:
    model = causal_lm.build_model(TINY, 0).bfloat16()
    rows = random_tokens(2, 9)
    loss = causal_lm.loss(model, rows[:, :-1], rows[:, 1:])
    expected = torch.nn.functional.cross_entropy(
        model(rows[:, :-1]).logits.float().view(-1, 40), rows[:, 1:].reshape(-1)
    )
    assert loss.dtype == torch.float32
    assert torch.equal(loss, expected)


def test_hash_covers_names_shapes_and_float32_values() -> None:
    expected = hashlib.sha256(
        b"a\0(2, 2)\0" + np.array([1, 2, 3, 4], "<f4").tobytes() + b"b\0()\0" + np.array([5], "<f4").tobytes()
    ).hexdigest()
    square, scalar = torch.tensor([[1.0, 3.0], [2.0, 4.0]]).T, torch.tensor(5.0)  # not contiguous
    assert hash_tensors({"b": scalar, "a": square}) == expected
    assert hash_tensors({"a": square.double(), "b": scalar.bfloat16()}) == expected


@pytest.mark.parametrize("config", [TINY, LLAMA])
def test_model_must_fit_the_vocabulary_and_sequence_length(config: dict[str, Any]) -> None:
    causal_lm.check_tokenizer_fits(config, vocabulary_size=40, sequence_length=12)
    with pytest.raises(ConfigError, match=r"tokenizer.* 41 .*model.* 40"):
        causal_lm.check_tokenizer_fits(config, vocabulary_size=41, sequence_length=12)
    with pytest.raises(ConfigError, match=r"sequence_length .13.*12"):
        causal_lm.check_tokenizer_fits(config, vocabulary_size=40, sequence_length=13)


@pytest.mark.parametrize(
    "config",
    [
        TINY | {"n_embd": 15},  # not divisible by the number of heads
        TINY | {"n_layer": "many"},
        TINY | {"activation_function": "no-such"},
        TINY | {"vocab_size": -1},
        LLAMA | {"num_attention_heads": 0},
    ],
)
@pytest.mark.parametrize(
    "make", [lambda config: causal_lm.build_model(config, 0), causal_lm.build_on_meta], ids=["build", "meta"]
)
def test_invalid_config_is_refused_in_one_line(make: Any, config: dict[str, Any]) -> None:
    with pytest.raises(
        ConfigError, match=f"^transformers cannot build a model from this '{config['model_type']}' config: .+$"
    ):
        make(config)


# ------------------------------------------------------------------ random numbers


def generator(seed: int) -> np.random.Generator:
    return np.random.Generator(np.random.PCG64(seed))


def test_normal_draws_are_bitwise_identical_to_numpy() -> None:
    with PortableRandomInit(3):
        plain = torch.empty(4, 5).normal_()
        scaled = torch.nn.init.normal_(torch.empty(7), mean=2.0, std=0.02)
    expected = generator(3)
    np.testing.assert_array_equal(plain.numpy(), expected.standard_normal((4, 5)).astype(np.float32))
    np.testing.assert_array_equal(scaled.numpy(), (expected.standard_normal(7) * 0.02 + 2.0).astype(np.float32))


def test_uniform_draws_are_bitwise_identical_to_numpy() -> None:
    with PortableRandomInit(3):
        plain = torch.empty(3).uniform_()
        upper = torch.empty(3).uniform_(-1)
        ranged = torch.nn.init.uniform_(torch.empty(6), -0.5, 0.25)
    expected = generator(3)
    np.testing.assert_array_equal(plain.numpy(), expected.random(3).astype(np.float32))
    np.testing.assert_array_equal(upper.numpy(), (expected.random(3) * 2.0 - 1.0).astype(np.float32))
    np.testing.assert_array_equal(ranged.numpy(), (expected.random(6) * 0.75 - 0.5).astype(np.float32))


def test_large_draw_is_chunked_without_changing_its_values(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(causal_lm, "_BLOCK", 10)
    with PortableRandomInit(1):
        drawn = torch.empty(13, 4).normal_()
    np.testing.assert_array_equal(drawn.numpy(), generator(1).standard_normal((13, 4)).astype(np.float32))


@pytest.mark.parametrize("shape", [(), (0, 3), (3, 0)])
def test_scalars_and_empty_tensors_can_be_drawn(shape: tuple[int, ...]) -> None:
    with PortableRandomInit(2):
        drawn = torch.empty(shape).normal_()
    np.testing.assert_array_equal(drawn.numpy(), generator(2).standard_normal(shape).astype(np.float32))


def test_a_view_is_drawn_in_place() -> None:
    whole = torch.zeros(4, 6)
    with PortableRandomInit(5):
        whole[:, 1:3].normal_()
    expected = np.zeros((4, 6), np.float32)
    expected[:, 1:3] = generator(5).standard_normal((4, 2)).astype(np.float32)
    np.testing.assert_array_equal(whole.numpy(), expected)


def test_torch_sampling_is_restored_after_the_context() -> None:
    before = torch.empty(3).normal_(generator=torch.Generator().manual_seed(4))
    with PortableRandomInit(5):
        torch.empty(3).normal_()
    assert torch.equal(torch.empty(3).normal_(generator=torch.Generator().manual_seed(4)), before)
