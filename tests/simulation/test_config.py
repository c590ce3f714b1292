"""Settings and TOML grids resolve to complete experiments; errors name the key and the expected value."""

import tomllib
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from peer.errors import ConfigError
from peer.lm.manifest import Manifest
from peer.run.definition import OuterConfig
from peer.simulation.config import SYNCHRONOUS, Experiment, Grid, experiment, folder_name

HERE = Path("/somewhere")
NANO = Manifest.preset("gpt-nano")


def make(base: Path = HERE, seed: int | None = 0, /, **table: Any) -> Experiment:
    return experiment("label", seed, table, base)


def grid(text: str, base: Path = HERE) -> Grid:
    return Grid.of(tomllib.loads(text), base)


# ---------------------------------------------------------------- one experiment


def test_defaults_are_the_smallest_preset_and_the_daemons_algorithm() -> None:
    default = make()
    assert (default.algorithm, default.peers, default.run) == ("peerloom", 8, NANO)


@pytest.mark.parametrize("algorithm", ["gasloc", "dadam"])
def test_a_server_is_refused_where_it_would_not_be_used(algorithm: str) -> None:
    links = {"peers": [{}, {"auxiliary": True}]}
    assert make(algorithm=algorithm, links=links, graph="complete").load_links().auxiliaries
    with pytest.raises(ConfigError, match="remove the auxiliary group"):
        make(algorithm=algorithm, links=links).load_links()


def test_sections_override_the_presets_key_by_key() -> None:
    run = make(exchange={"codec": "none"}, data={"batch": 2}).run
    assert (run.exchange.codec, run.exchange.per_round) == ("none", NANO.exchange.per_round)
    assert (run.data.batch, run.data.sequence_length) == (2, NANO.data.sequence_length)


def test_shorter_run_scales_warm_up_and_decay_proportionally() -> None:
    schedule = make(rounds=NANO.rounds // 2).run.schedule
    assert schedule.warmup_rounds == NANO.schedule.warmup_rounds / 2
    big = Manifest.preset("gpt-10m")
    schedule = make(model="gpt-10m", rounds=big.rounds // 4, inner_steps=1).run.schedule
    assert schedule.decay_rounds == big.schedule.decay_rounds / 4
    schedule = make(rounds=NANO.rounds // 2, schedule={"warmup_rounds": 3}).run.schedule
    assert schedule.warmup_rounds == 3


def test_explicit_outer_constants_override_the_algorithm_defaults() -> None:
    assert make(outer={"gain": 2}).run.outer == replace(NANO.outer, gain=2.0)
    # Data-parallel training has no outer step.
    assert make(algorithm="ddp", outer={"lr": 0.7, "momentum": 0.65}).outer is None


def test_every_peer_has_a_shard() -> None:
    assert make(peers=100).run.shards == 100
    assert make(peers=2).run.shards == NANO.shards


def test_config_overrides_the_models_configuration_before_the_run_is_checked() -> None:
    longer = 2 * NANO.config["n_positions"]
    run = make(config={"n_layer": 1, "n_positions": longer}, data={"sequence_length": longer}).run
    assert run.config == NANO.config | {"n_layer": 1, "n_positions": longer}
    assert run.data.sequence_length == longer


def test_a_manifest_can_replace_the_preset(tmp_path: Path) -> None:
    (tmp_path / "run.toml").write_text(
        'model = "gpt-nano"\nseed = 7\nrounds = 20\nround_seconds = 5.0\n'
        "[outer]\ngain = 1.5\n[schedule]\nwarmup_rounds = 4\n[data]\nbatch = 3\n"
    )
    run = make(tmp_path, None, run="run.toml", rounds=10, inner_steps=5).run
    assert (run.seed, run.rounds, run.inner_steps, run.round_seconds) == (7, 10, 5, None)
    assert (run.data.batch, run.schedule.warmup_rounds, run.outer.gain) == (3, 2.0, 1.5)
    assert make(tmp_path, 1, run="run.toml", inner_steps=5).run.seed == 1


def test_the_outer_table_of_a_synchronous_algorithm_changes_its_published_settings_and_not_the_manifest() -> None:
    found = make(algorithm="diloco", outer={"lr": 0.5})
    assert found.outer == replace(SYNCHRONOUS["diloco"], lr=0.5)
    assert found.run.outer == NANO.outer


def test_relative_paths_are_resolved_against_the_base(tmp_path: Path) -> None:
    (tmp_path / "gpt-nano").mkdir()  # a preset name is not treated as a path
    found = make(tmp_path, links="l.toml", churn="c.txt", data={"corpus": "texts"}, model="gpt-nano")
    assert (found.links, found.churn) == (tmp_path / "l.toml", str(tmp_path / "c.txt"))
    assert (found.run.data.corpus[0], found.run.model) == (str(tmp_path / "texts"), "gpt-nano")
    assert make(tmp_path, churn=0.05).churn == "0.05"
    assert make(tmp_path, data={"corpus": "moby-dick"}).run.data.corpus[0] == "moby-dick"


def test_runs_with_different_steps_can_share_their_links(tmp_path: Path) -> None:
    (tmp_path / "l.toml").write_text("step_s = 3\npeers = [{}, { speed = 0.5 }]")
    for links, steps_s in [("l.toml", [4, 8]), ({"peers": [{"speed": 2}]}, [2, 2]), (None, [4, 4])]:
        assert [each.step_s for each in make(tmp_path, peers=2, step_s=4, links=links).load_links().peers] == steps_s


def test_there_are_ten_measurements_but_at_most_one_per_round() -> None:
    assert make(rounds=40).evaluations == 10
    assert make(rounds=3).evaluations == 3
    assert make(rounds=40, evaluations=2).evaluations == 2


@pytest.mark.parametrize(
    ("table", "sentence"),
    [
        ({"pears": 8}, "unknown key 'pears'; did you mean 'peers'"),
        ({"peers": 0}, "number of peers must be between 1 and 1024, but got 0"),
        ({"algorithm": "diloko"}, "unknown algorithm 'diloko'; choose from .*diloco"),
        ({"algorithm": "diloco", "outer": {"momentum": 1.5}}, r"outer\.momentum is 1\.5"),
        ({"exchange": {"per_rond": 4}}, "unknown key 'exchange.per_rond'; did you mean 'per_round'"),
        ({"config": {"n_layers": 1}}, "no key 'n_layers'; did you mean 'n_layer'"),
        ({"rounds": 2, "evaluations": 3}, "evaluations must be between 1 and 2, but got 3"),
        ({"inner_steps": 2, "round_seconds": 2}, "either inner_steps or round_seconds"),
        ({"graph": "ring"}, "gasloc"),
        ({"model": "gpt-nano", "run": "r.toml"}, "mutually exclusive"),
        ({"run": "r.toml"}, "cannot read '/somewhere/r.toml'"),
    ],
    ids=str,
)
def test_invalid_settings_are_refused_with_advice(table: dict[str, Any], sentence: str) -> None:
    with pytest.raises(ConfigError, match=sentence):
        make(**table)


# ---------------------------------------------------------------- a grid


def test_a_runs_own_keys_override_the_common_ones() -> None:
    found = grid("""
        seeds = [3, 5]
        [common]
        peers = 2
        rounds = 4
        exchange = { per_round = 1, codec = "none" }
        [[run]]
        label = "a"
        [[run]]
        label = "b"
        peers = 6
        exchange = { codec = "modulo" }
    """)
    assert [(each.label, each.run.seed) for each in found.experiments] == [("a", 3), ("a", 5), ("b", 3), ("b", 5)]
    assert (found.labels, found.reference, found.seeds) == (("a", "b"), "a", (3, 5))
    assert [each.peers for each in found.experiments] == [2, 2, 6, 6]
    assert {each.run.rounds for each in found.experiments} == {4}
    exchanges = [each.run.exchange for each in found.experiments[::2]]
    assert [(exchange.per_round, exchange.codec) for exchange in exchanges] == [(1, "none"), (1, "modulo")]


def test_vary_gives_a_run_for_each_combination_named_after_its_values() -> None:
    found = grid("""
        reference = "b"
        [common]
        rounds = 4
        [[run]]
        label = "a"
        outer = { gain = 1.5, lag_rounds = 4, max_lr_scale = "auto" }
        vary = { "exchange.codec" = ["none", "modulo"], "outer.gain" = [2, 3], non_iid = [true] }
        [[run]]
        label = "b"
    """)
    assert [(each.label, each.run.exchange.codec, each.run.outer) for each in found.experiments] == [
        ("a, codec none, gain 2, non_iid true", "none", OuterConfig(gain=2, lag_rounds=4)),
        ("a, codec none, gain 3, non_iid true", "none", OuterConfig(gain=3, lag_rounds=4)),
        ("a, codec modulo, gain 2, non_iid true", "modulo", OuterConfig(gain=2, lag_rounds=4)),
        ("a, codec modulo, gain 3, non_iid true", "modulo", OuterConfig(gain=3, lag_rounds=4)),
        ("b", NANO.exchange.codec, NANO.outer),
    ]
    assert [each.non_iid for each in found.experiments] == [True] * 4 + [False]
    assert found.reference == "b"
    assert set(found.references.values()) == {"b"}


def test_labels_and_seeds_can_be_chosen_and_unknown_ones_are_named() -> None:
    found = grid('seeds = [0, 1]\n[[run]]\nlabel = "first"\n[[run]]\nlabel = "second"')
    assert [(each.label, each.run.seed) for each in found.chosen(["second"], [1])] == [("second", 1)]
    assert len(found.chosen()) == 4
    assert found.chosen(["sec*"]) == found.chosen(["second"])
    with pytest.raises(ConfigError, match="choose from"):
        found.chosen(["cond*"])
    with pytest.raises(ConfigError, match=r"'secnd'.*'first', 'second'"):
        found.chosen(["secnd"])
    with pytest.raises(ConfigError, match=r"'7'.*0, 1"):
        found.chosen(seeds=[7])


def test_run_can_have_its_own_seeds() -> None:
    found = grid('seeds = [0, 1]\n[[run]]\nlabel = "short"\n[[run]]\nlabel = "long"\nseeds = [4]')
    assert [(each.label, each.run.seed) for each in found.experiments] == [("short", 0), ("short", 1), ("long", 4)]
    assert found.seeds == (0, 1, 4)


def test_label_cannot_escape_the_results_folder() -> None:
    assert folder_name("4 × rank 4, γ = 0.5") == "4-rank-4-γ-=-0.5"
    assert folder_name("../../etc/passwd") == "etc-passwd"
    assert folder_name("..") == ""


RUN = '[[run]]\nlabel = "a"\n'


@pytest.mark.parametrize(
    ("text", "sentence"),
    [
        ("", "run is missing"),
        ("sedes = [1]\n" + RUN, "unknown key 'sedes'; did you mean 'seeds'"),
        ("seeds = []\n" + RUN, r"seeds is \[\]; "),
        ("seeds = [-1]\n" + RUN, "seeds is -1; "),
        ("[[run]]\npeers = 2", "label is missing"),
        (RUN + RUN, "labels must be unique.* 'a', 'a'"),
        (RUN + '[[run]]\nlabel = "A "', "labels must be unique"),
        ('[[run]]\nlabel = "!"', 'label is "!"; '),
        (RUN + '\nreference = "b"', "reference 'b' .* 'a'"),
        (RUN + "pears = 2", "run 'a': unknown key 'pears'; did you mean 'peers'"),
        (RUN + "vary = { peers = [] }", r"vary.peers is \[\]; "),
        (RUN + 'vary = { "exchange.codek" = ["none"] }', "run 'a, codek none': unknown key 'exchange.codek'"),
    ],
)
def test_invalid_grid_is_refused_with_advice(text: str, sentence: str) -> None:
    with pytest.raises(ConfigError, match=sentence):
        grid(text)


def test_an_error_in_a_file_names_the_file(tmp_path: Path) -> None:
    path = tmp_path / "grid.toml"
    path.write_text("[[run]\n")
    with pytest.raises(ConfigError, match=r"grid '.*grid\.toml': invalid TOML"):
        Grid.load(path)
    path.write_text(RUN + 'links = "lines.toml"')
    assert Grid.load(path).experiments[0].links == tmp_path / "lines.toml"
