"""`peer.lm.manifest` reads, validates and writes manifests; the run id is the SHA-256 of the run's definition."""

import dataclasses
import hashlib
import json
from pathlib import Path
from typing import Any, Literal

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.errors import ConfigError
from peer.lm.daemon.config import Config
from peer.lm.daemon.run_choice import choose_run
from peer.lm.manifest import Manifest
from peer.lm.models import configs, tokenizer
from peer.lm.optim.config import InnerConfig
from peer.net.identity import Identity
from peer.run.definition import SIGNED_PREFIX, OuterConfig

NANO = 'model = "gpt-nano"\n'


def llama(**changes: Any) -> dict[str, Any]:
    return {
        "model_type": "llama",
        "hidden_size": 160,
        "intermediate_size": 320,
        "num_hidden_layers": 6,
        "num_attention_heads": 5,
        "vocab_size": 50257,
        "max_position_embeddings": 96,
    } | changes


def write_config(folder: Path, config: dict[str, Any]) -> Path:
    path = folder / "config.json"
    path.write_text(json.dumps(config))
    return path


# ------------------------------------------------------------------ presets


@pytest.mark.parametrize("model", configs.preset_names())
def test_a_preset_is_a_complete_run_of_its_model(model: str) -> None:
    manifest = Manifest.preset(model)
    assert (manifest.version, manifest.name, manifest.model) == (1, model, model)
    assert manifest.config == configs.resolve_config(model)
    assert manifest.tokenizer == configs.tokenizer_for(model, manifest.config)


# ------------------------------------------------------------------ the run id


def test_run_id_hashes_all_values_except_the_model_name_signature_and_secret() -> None:
    manifest = Manifest.preset("gpt-nano")
    assert manifest.run_id == hashlib.sha256(manifest.canonical().encode()).hexdigest()[:32]
    values = json.loads(manifest.canonical())
    stated = {key for key, value in dataclasses.asdict(manifest).items() if value is not None}
    assert values.keys() | values["task"].keys() == stated - {"model", "signature", "secret", "implied", "retired"}


def test_the_inner_optimizer_can_be_changed_and_changed_back() -> None:
    manifest = Manifest.parse(NANO + '[inner]\noptimizer = "lordo"')
    assert manifest.with_optimizer("lordo") == manifest
    assert manifest.with_optimizer("adamw") == Manifest.preset("gpt-nano")
    with pytest.raises(ConfigError, match=r"inner.optimizer.*adamw, lordo, muon"):
        manifest.with_optimizer("lord")


def test_the_order_and_notation_of_a_file_do_not_change_the_run() -> None:
    one = Manifest.parse(NANO + "seed = 7\nrounds = 20\n[inner]\nlr = 1\nclip = 2.0\n")
    two = Manifest.parse("rounds = 20\n" + NANO + "seed = 0x7\n[inner]\nclip = 2\nlr = 1e0\n")
    assert one.run_id == two.run_id


def test_shorter_run_scales_warm_up_and_decay_proportionally() -> None:
    preset, short = Manifest.preset("gpt-10m"), Manifest.parse('model = "gpt-10m"\nrounds = 1')
    assert short.schedule == preset.schedule.stretched(1 / preset.rounds)
    assert short.schedule.decay_rounds == pytest.approx(preset.schedule.decay_rounds / preset.rounds)
    given = Manifest.parse('model = "gpt-10m"\nrounds = 100\n[schedule]\ndecay_rounds = 7')
    assert (given.schedule.warmup_rounds, given.schedule.decay_rounds) == (1.0, 7.0)


def test_integers_in_code_and_floats_in_a_file_are_the_same_run() -> None:
    manifest = dataclasses.replace(Manifest.preset("gpt-10m"), round_seconds=3, inner=InnerConfig(lr=1, clip=2))
    assert Manifest.parse(manifest.to_toml()).run_id == manifest.run_id


def test_a_preset_is_the_same_run_by_name_and_by_file(tmp_path: Path) -> None:
    by_name = Manifest.preset("gpt-nano")
    path = write_config(tmp_path, configs.resolve_config("gpt-nano"))
    by_file = Manifest.parse(f'name = "gpt-nano"\nmodel = "{path}"')
    assert by_file.model == "gpt2"
    assert by_file.run_id == by_name.run_id


def test_a_manifest_contains_the_config_of_its_model(tmp_path: Path) -> None:
    odd = {"rope_scaling": None, "kinds": ["full"], "note": "it's ''' \x7f é \ud83d", "epsilon": 1e-05}
    path = write_config(tmp_path, configs.resolve_config("gpt-nano") | odd)
    run = Manifest.preset(str(path))
    path.unlink()
    again = Manifest.parse(run.to_toml())
    assert (again, again.run_id) == (run, run.run_id)
    assert again.config["note"] == odd["note"]
    with pytest.raises(ConfigError, match=r"'bert'.*causal"):
        Manifest.parse('model = \'{"model_type": "bert"}\'')


def test_run_id_matches_older_versions(tmp_path: Path) -> None:
    """Otherwise peers of two versions, and existing homes, would belong to different runs."""
    path = write_config(tmp_path, configs.resolve_config("gpt-nano") | {"n_layer": 2, "odd": None})
    run = dataclasses.replace(Manifest.preset(str(path)), outer=OuterConfig(gain=2.0))
    run = dataclasses.replace(run, exchange=dataclasses.replace(run.exchange, max_speed=None))
    older = run.to_toml().replace('max_lr_scale = "auto"\n', "").replace("equal_weights = false\n", "")
    older = older.replace("weight_decay_tokens = 0\n", "")
    assert Manifest.parse(older.replace("non_iid = false\n", "")).run_id == "33434c48614a8cac5b04d7b5bc09806d"


def test_a_tokenizer_file_is_identified_by_its_content(tmp_path: Path) -> None:
    ids = []
    for folder, suffix in [("a", ""), ("b", ""), ("c", " ")]:
        tokenizer.load_tokenizer("bytes").save(tmp_path / folder)
        with (tmp_path / folder / "tokenizer.json").open("a") as file:
            file.write(suffix)
        ids.append(Manifest.parse(NANO + f'tokenizer = "{folder}"', tmp_path).run_id)
    assert ids[0] == ids[1] != ids[2]


# ------------------------------------------------------------------ files


def test_missing_values_default_to_the_preset() -> None:
    assert Manifest.parse(NANO) == Manifest.preset("gpt-nano")
    changed = Manifest.parse(NANO + "seed = 3\n[data]\nbatch = 4\n")
    preset = Manifest.preset("gpt-nano")
    assert changed == dataclasses.replace(preset, seed=3, data=dataclasses.replace(preset.data, batch=4))


def test_round_seconds_in_a_file_replace_the_inner_steps_of_the_preset() -> None:
    manifest = Manifest.parse(NANO + "round_seconds = 5")
    assert (manifest.inner_steps, manifest.round_seconds) == (None, 5.0)


def test_a_corpus_is_one_source_or_a_list() -> None:
    one = Manifest.parse(NANO + '[data]\ncorpus = "a.txt"')
    listed = Manifest.parse(NANO + '[data]\ncorpus = ["a.txt"]')
    several = Manifest.parse(NANO + '[data]\ncorpus = ["a.txt", "hf:some/thing@2"]')
    assert (one.data.corpus, several.data.corpus) == (("a.txt",), ("a.txt", "hf:some/thing@2"))
    assert one.run_id == listed.run_id != several.run_id
    assert Manifest.parse(several.to_toml()) == several


@pytest.mark.parametrize(
    ("corpus", "words"),
    [
        ("[]", r"data.corpus is \[\]; .*at least 1 item"),
        ('""', "data source is empty"),
        ('["a", "a@2"]', "data 'a' is listed twice"),
        ('"hf:thing"', "data 'hf:thing' is not a valid Hub dataset"),
        ("3", "data.corpus is 3; .*tuple"),
    ],
)
def test_an_invalid_corpus_is_refused(corpus: str, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        Manifest.parse(NANO + f"[data]\ncorpus = {corpus}")


sources = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="@#:\0"), min_size=1, max_size=30)


@given(
    name=st.text("aZ0._-", max_size=63).map("a".__add__),
    corpus=st.lists(sources, min_size=1, max_size=3, unique=True),
    seed=st.integers(0, 2**32 - 1),
    rounds=st.integers(2, 10**9),
    lr=st.floats(1e-9, 10.0),
    gain=st.just("auto") | st.floats(1.0, 100.0),
    floor=st.floats(0.0, 1.0),
    steps=st.none() | st.integers(1, 10**6),
)
def test_a_written_manifest_reads_back_as_the_same_run(
    name: str,
    corpus: list[str],
    seed: int,
    rounds: int,
    lr: float,
    gain: float | Literal["auto"],
    floor: float,
    steps: int | None,
) -> None:
    preset = Manifest.preset("gpt-nano")
    manifest = dataclasses.replace(
        preset,
        name=name,
        seed=seed,
        rounds=rounds,
        inner_steps=steps,
        round_seconds=None if steps else lr + 0.1,
        data=dataclasses.replace(preset.data, corpus=tuple(corpus)),
        inner=dataclasses.replace(preset.inner, lr=lr),
        schedule=dataclasses.replace(preset.schedule, floor=floor),
        outer=dataclasses.replace(preset.outer, gain=gain),
    ).check()
    again = Manifest.parse(manifest.to_toml())
    assert again == manifest
    assert again.run_id == manifest.run_id


def test_a_manifest_needs_the_signature_of_its_organizer(tmp_path: Path) -> None:
    organizer, other = Identity(bytes(32)), Identity(bytes([1]) * 32)
    signed, file = Manifest.preset("gpt-nano").sign(organizer), tmp_path / "run.toml"
    file.write_text(signed.to_toml())
    assert Manifest.load(file) == signed
    forged = dataclasses.replace(signed, seed=7)
    signature = other.sign(SIGNED_PREFIX + forged.canonical().encode() + bytes(8)).hex() + "00" * 8
    for run in (forged, dataclasses.replace(forged, signature=""), dataclasses.replace(forged, signature=signature)):
        file.write_text(run.to_toml())
        with pytest.raises(ConfigError, match=r"run.toml.*signature"):
            Manifest.load(file)


def test_config_next_to_the_manifest_uses_the_preset_nearest_in_size(tmp_path: Path) -> None:
    write_config(tmp_path, llama())
    run = tmp_path / "run.toml"
    run.write_text('model = "config.json"\n')
    manifest = Manifest.load(run)
    assert manifest.config == llama()
    assert (manifest.name, manifest.tokenizer) == ("llama", "gpt2")
    assert manifest.inner == Manifest.preset("gpt-10m").inner
    assert manifest.data.sequence_length == 96
    assert Manifest.parse(manifest.to_toml()).run_id == manifest.run_id


def test_a_manifest_must_agree_with_the_given_model(tmp_path: Path) -> None:
    run = tmp_path / "run.toml"
    run.write_text(NANO + "seed = 5")
    assert choose_run(Config(model="gpt-nano")).seed == 0
    assert choose_run(Config(run=run, model="")).seed == choose_run(Config(run=run, model="gpt-nano")).seed == 5
    with pytest.raises(ConfigError, match=r"omit --model"):
        choose_run(Config(run=run, model="gpt-10m"))


@pytest.mark.parametrize(("written", "asked"), [("adamw", "lordo"), ("lordo", "adamw")])
def test_a_manifest_must_agree_with_the_given_inner_optimizer(written: str, asked: str, tmp_path: Path) -> None:
    run = tmp_path / "run.toml"
    run.write_text(NANO + f'[inner]\noptimizer = "{written}"')
    assert choose_run(Config(model="gpt-nano", inner=asked)) == Manifest.preset("gpt-nano").with_optimizer(asked)
    assert choose_run(Config(run=run, model="", inner=written)) == choose_run(Config(run=run, model=""))
    with pytest.raises(ConfigError, match="omit --inner"):
        choose_run(Config(run=run, model="", inner=asked))


# ------------------------------------------------------------------ invalid manifests

REFUSED = [
    ("", "no model is specified"),
    ("model = \nseed = 1", "invalid TOML: .*line 1"),
    (NANO + "version = 2", "version 2 is in a format unknown to peerloom"),
    (NANO + "sed = 2", r"unknown key 'sed'; did you mean 'seed'\?"),
    (NANO + "[data]\nbatches = 2", r"unknown key 'data.batches'; did you mean 'batch'\?"),
    (NANO + "data = 3", "data is 3; the value must be a dictionary"),
    (NANO + 'seed = "two"', 'seed is "two"; the value must be a valid integer'),
    (NANO + 'name = "a b"', "name: 'a b' is not allowed; expected 1 to 64 letters"),
    (NANO + "rounds = 0", "rounds is 0; the value must be greater than or equal to 1"),
    (NANO + "round_seconds = 0", "round_seconds is 0; the value must be greater than or equal to 0.1"),
    (NANO + "inner_steps = 1\nround_seconds = 1", "either inner_steps or round_seconds"),
    (NANO + "shards = 0", "shards is 0; the value must be greater than or equal to 1"),
    (NANO + "[data]\nsequence_length = 257", "data.sequence_length is 257, but the model's limit is 256"),
    (NANO + "[inner]\nlr = 0", "inner.lr is 0; the value must be greater than or equal to"),
    (NANO + "[inner]\nlr = nan", "inner.lr is NaN; the value must be a finite number"),
    (NANO + '[schedule]\nkind = "cos"', "schedule.kind is \"cos\"; the value must be 'cosine', 'wsd' or 'constant'"),
    (NANO + "[schedule]\nwarmup_rounds = 10", "must be less than rounds .10."),
    (NANO + "[schedule]\nfloor = 2", "schedule.floor is 2; "),
    (NANO + "[outer]\ngain = 0", "outer.gain is 0; "),
    (NANO + '[exchange]\ncodec = "int4"', "exchange.codec is \"int4\"; the value must be 'modulo' or 'none'"),
    (NANO + "[exchange]\nper_round = -1", "exchange.per_round is -1"),
    ('model = "gpt-nan"', "unknown model 'gpt-nan'.*gpt-nano"),
    (NANO + "seed = " + "9" * 5000, "invalid TOML"),
]


@pytest.mark.parametrize(("text", "sentence"), REFUSED, ids=[text[-40:] for text, _ in REFUSED])
def test_invalid_manifest_is_refused_in_one_sentence(text: str, sentence: str, tmp_path: Path) -> None:
    run = tmp_path / "run.toml"
    run.write_text(text)
    with pytest.raises(ConfigError, match=sentence) as caught:
        Manifest.load(run)
    assert str(caught.value).startswith(f"run manifest '{run}': ")
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("content", "sentence"),
    [(None, "No such file"), (b"\xff\xfe", "not UTF-8 text"), (b"#" * (1 << 20) + b"\n", "larger than 1 MiB")],
)
def test_an_unreadable_file_is_named(content: bytes | None, sentence: str, tmp_path: Path) -> None:
    run = tmp_path / "run.toml"
    if content is not None:
        run.write_bytes(content)
    with pytest.raises(ConfigError, match=f"run.toml'.*{sentence}"):
        Manifest.load(run)


def test_a_config_with_nan_is_refused(tmp_path: Path) -> None:
    path = write_config(tmp_path, llama(rms_norm_eps=float("nan")))
    with pytest.raises(ConfigError, match="not JSON serializable"):
        Manifest.preset(str(path))


DEEP = "[" * 700 + "1" + "]" * 700


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (NANO + "name" + ".a" * 3000 + " = 1", "a key has more than 32 parts"),
        (NANO + "a" + ".a" * 500_000 + " = 1", "a key has more than 32 parts"),  # would take tomllib hours to parse
        (NANO + "seed = 0x" + "f" * 5000, "a number has 20000 bits"),
        (NANO + 'tokenizer = "a\\u0000b"', "a NUL character"),
        (NANO + f'tokenizer = "{"a" * 5000}"', "unknown tokenizer"),
        (f"model = '''{{{chr(34)}a{chr(34)}: {DEEP}}}'''", "nested more than 32 levels deep"),
        (f"model = '''{{{chr(34)}a{chr(34)}: {'[' * 50_000}'''", "is not JSON"),
        (f"model = '''{{{chr(34)}n_embd{chr(34)}: {'9' * 400}}}'''", "a number has 1329 bits"),
    ],
    ids=lambda value: value[:40],
)
def test_malicious_manifest_is_refused_immediately(text: str, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        Manifest.parse(text)
