"""A run identifies its data, a home remembers its settings, and upgrades do not change run ids."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tomllib
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

import peer
from peer.cli import run as run_commands
from peer.errors import ConfigError, PeerError, Unreachable
from peer.lm.daemon.config import Config, RunInputs
from peer.lm.daemon.run_data import MissingData, describe_files, pin_files, select_data, with_validation_data
from peer.lm.export.model_folder import write_hf_folder
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm
from peer.monitoring.dashboard.overview import describe_activity
from peer.monitoring.status import read_status
from peer.net.identity import Identity
from peer.run.organizer import organizer_key
from peer.system.home import Home
from tests.lm.join_command import start
from tests.support.memory_swarm import CORPUS, MemorySwarm, real_time_run
from tests.support.messages import collect_messages
from tests.support.process_swarm import Processes, run_peer

RUN = real_time_run(rounds=100_000).with_corpus(["moby-dick"])
CODE = "x = x + 1\n" * 2000
LOCAL = ("--device", "cpu", "--no-lan")


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("t.toml").write_text(RUN.to_toml())
    Path("code.txt").write_text(CODE)
    Path("copy.txt").write_text(CODE)
    shutil.copy(CORPUS, "plays.txt")


def sources(name: str, arguments: str = "") -> tuple[str, ...]:
    """Start a peer, and return the names of its training and validation files."""
    data = select_data(*start(name, arguments))
    return tuple(" ".join(map(os.path.basename, each)) for each in (data.train, data.validation))


def printed_options(message: object) -> str:
    return str(message).rpartition("peer join ")[2]


@pytest.mark.slow
@pytest.mark.virtual
async def test_runs_on_different_data_stay_apart_and_a_restart_keeps_the_data(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, RUN)
    start("ann", "--run t.toml --data code.txt")
    for name, arguments in (("ann", ""), ("ben", "--run t.toml --data plays.txt")):
        config, run = start(name, arguments)
        swarm.join(name, run, data=config.data)
        await swarm.train(3, name)
    await swarm.stop()
    assert swarm.events("ben", "start")[0]["how"] == "fresh-alone"
    assert not swarm.events("ben", "exchange")
    assert any("begins: x = x + 1" in message for message in swarm.messages)


@pytest.mark.parametrize("unwritten", [(), ("run.toml",), ("run.toml", "inputs.json")])
def test_the_same_command_resumes_the_organizers_run_wherever_it_was_killed(unwritten: tuple[str, ...]) -> None:
    _, run = start("ann", "--model gpt-nano --data code.txt")
    for name in unwritten:
        Path("ann", name).unlink()
    for arguments in ("--model gpt-nano --data code.txt", "", "--model gpt-nano"):
        assert start("ann", arguments)[1] == run
    assert organizer_key(Home("ann"), run)


def test_the_status_advises_a_command_that_supplies_the_missing_data() -> None:
    start("ann", "--run t.toml --data code.txt")
    with pytest.raises(MissingData):
        start("ben", "--run ann/run.toml")
    advice = " ".join(describe_activity(read_status(Home("ben"))))
    assert sources("ben", printed_options(advice)) == ("code.txt",) * 2


def test_volunteer_is_told_which_data_to_supply_and_may_use_other_data(tmp_path: Path) -> None:
    _, run = start("ann", f"--run t.toml --data {tmp_path}/code.txt@3 --data moby-dick")
    assert str(tmp_path) not in run.canonical() + run.to_toml()
    with pytest.raises(MissingData, match=r"code\.txt@3 \(20.* kB\)") as caught:  # although it is in this folder
        start("ben", "--run ann/run.toml")
    assert sources("ben", printed_options(caught.value)) == ("code.txt@3 moby-dick",) * 2
    corpus = "copy.txt@3 moby-dick"
    assert sources("cat", "--run ann/run.toml --data plays.txt") == ("plays.txt", "plays.txt")
    assert sources("cat", "--data copy.txt") == (corpus, corpus)
    assert sources("cat", "--data plays.txt") == sources("cat") == ("plays.txt", corpus)
    assert with_validation_data(run, Path("cat")).data.paths == [str(tmp_path / "copy.txt")]
    assert sources("cat", "--forget data") == (corpus, corpus)


def write_splits() -> None:
    Path("d").mkdir()
    for name, word in {"train.jsonl": "tides", "test.jsonl": "secrets"}.items():
        Path("d", name).write_text("".join(f'{{"text": "{number} {word}"}}\n' for number in range(900)))
    for name, text in {"README.txt": "About.", "README.md": "About.", "config.json": "{}"}.items():
        Path("d", name).write_text(text)


def test_a_corpus_consists_of_the_files_that_are_trained_on() -> None:
    write_splits()
    _, run = start("ann", "--run t.toml --data d")
    Path("d/test.jsonl").write_text("{}")
    assert start("ann")[1] == run
    assert sources("ben", "--run ann/run.toml --data d/train.jsonl") == ("train.jsonl",) * 2
    assert select_data(*start("ben")).corpus


def test_a_run_of_0_9_0_whose_corpus_included_a_test_split_resumes() -> None:
    write_splits()
    fingerprint = "19ac3e653846a1cab71699eac9ca1603"  # as computed by that release
    run = RUN.with_corpus([f"local:d:41186:{fingerprint}"])
    Home("ann").create()
    run.store(Home("ann"))
    RunInputs({os.path.abspath("d"): fingerprint}).save(Home("ann"))
    for arguments in ("", "--data d", ""):
        config, resumed = start("ann", arguments)
        data = select_data(config, resumed)
        assert resumed.run_id == run.run_id and data.train == data.corpus == (os.path.abspath("d"),)
    assert "test.jsonl" in describe_files(data.train)[1]
    Path("d/train.jsonl").write_text('{"text": "other"}')
    with pytest.raises(ConfigError, match="has changed"):
        start("ann")


def test_a_changed_or_missing_corpus_is_not_substituted() -> None:
    start("ann", "--run t.toml --data code.txt")
    Path("code.txt").unlink()
    with pytest.raises(ConfigError, match="does not exist"):
        start("ann")
    Path("code.txt").write_text(CODE.replace("1", "2", 1))
    for arguments in ("", "--run t.toml --data code.txt"):
        with pytest.raises(ConfigError, match="has changed") as caught:
            start("ann", arguments)
    assert sources("ann", printed_options(caught.value)) == sources("ann") == ("code.txt", "code.txt")


def test_a_shared_manifest_is_one_run_only_for_the_same_content() -> None:
    Path("t.toml").write_text(RUN.with_corpus(["code.txt"]).to_toml())
    _, run = start("ann", "--run t.toml")
    assert start("ben", "--run t.toml")[1] == start("cat", "--run ann/run.toml --data copy.txt")[1] == run
    shutil.copy("plays.txt", "code.txt")
    assert start("dan", "--run t.toml")[1].run_id != run.run_id
    with pytest.raises(MissingData, match="has changed"):
        start("ann", "--run t.toml")


def test_home_created_by_run_new_stores_the_data_path() -> None:
    CliRunner().invoke(run_commands.command, "new a.toml --run t.toml --data code.txt --home ann")
    assert sources("ann", "--run a.toml") == ("code.txt", "code.txt")


@pytest.mark.slow
def test_the_hash_of_a_terabyte_file_reads_only_samples() -> None:
    os.truncate("code.txt", 1 << 40)
    before = pin_files("code.txt")
    with open("code.txt", "r+b") as file:
        file.seek(1 << 39)
        file.write(b"x")
    assert pin_files("code.txt").fingerprint != before.fingerprint


def test_options_are_saved_in_the_config_file_which_the_user_may_edit() -> None:
    first, _ = start("ann", "--run t.toml --hours 22:00-07:00 --max-upload 1Mbit --no-lan --port 5 --rounds 2 --json")
    assert start("ann")[0] == replace(first, run=first.home / "run.toml", rounds=None, json=False)
    file = Path("ann/config.toml")
    file.write_text(file.read_text().replace("22:00", "23:00") + "web = true  # my note\n")
    assert start("ann", "--port 7 --forget max-upload")[0].port == 7
    config, _ = start("ann")
    assert (config.port, config.max_upload, config.web) == (7, None, True)
    assert config.hours == Config.of({"hours": "23:00-07:00"}).hours
    assert start("ann", "--forget all")[0].hours is None
    assert file.read_text().strip() == "web = true  # my note"


def test_the_swarms_addresses_are_kept_unless_they_are_forgotten_by_name_or_replaced_by_a_link() -> None:
    old, new = (f"/ip4/127.0.0.1/tcp/{port}/p2p/{Identity.generate().dht_id}" for port in (1, 2))
    link = start("ann", f"--run t.toml --bootstrap {old} --port 5")[1].link().via([new])
    for arguments in ("--forget all", ""):
        config, _ = start("ann", arguments)
        assert (config.bootstrap, config.port) == ((old,), 0)
    for notices in (1, 0):
        messages = collect_messages()
        assert start("ann", f"{link} --run t.toml")[0].bootstrap == (new,)
        assert sum(old in each for each in messages) == notices and not any(new in each for each in messages)
    assert start("ann")[0].bootstrap == (new,)
    assert start("ann", "--forget all --forget bootstrap")[0].bootstrap == ()


def test_a_refused_start_forgets_nothing() -> None:
    _, run = start("ann", "--run t.toml --hours 22:00-07:00 --quota 5GB")
    saved = Path("ann/config.toml").read_text()
    with pytest.raises(ConfigError, match="not a rate"):
        start("ann", "--forget all --max-upload bad")
    with Home("ann").lock(run.run_id, "other"), pytest.raises(PeerError, match="in use"):
        start("ann", "--forget quota")
    with pytest.raises(ConfigError, match="no such device"):
        start("ann", "--forget quota", ConfigError("no such device"))
    assert tomllib.loads(Path("ann/config.toml").read_text()) == tomllib.loads(saved)


def test_a_config_file_may_be_a_link_have_a_byte_order_mark_and_name_data_beside_it() -> None:
    start("ann", "--run t.toml")
    shutil.copy("code.txt", "ann/mine.txt")
    Path("shared.toml").write_text('\ufeffdata = "mine.txt"\nlog = "tensorboard"\nhours = "never"\n')
    Path("ann/config.toml").unlink(missing_ok=True)
    Path("ann/config.toml").symlink_to(Path("shared.toml").absolute())
    config, _ = start("ann", "--forget hours --port 7")
    assert (config.data, config.log) == ((str(Path("ann/mine.txt").absolute()),), ("tensorboard",))
    assert tomllib.loads(Path("shared.toml").read_text()) == {"data": "mine.txt", "log": "tensorboard", "port": "7"}


def test_a_volunteer_whose_link_has_failed_does_not_start_the_default_run(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise Unreachable("nobody answers")

    link = start("ann", "--run t.toml")[1].link().via(["/ip4/127.0.0.1/tcp/1/p2p/" + Identity.generate().dht_id])
    with monkeypatch.context() as patch:
        patch.setattr("peer.lm.daemon.startup._resolve_run", fail)
        with pytest.raises(Unreachable):
            start("ben", str(link))
    with pytest.raises(ConfigError, match="pass the link again"):
        start("ben")
    assert start("ben", "--run t.toml")[1] == start("ben")[1]


def test_failed_start_does_not_bind_the_home_to_a_run() -> None:
    with pytest.raises(ConfigError, match="unusable"):
        start("ann", "--run t.toml --data code.txt --device cuda:7", ConfigError("unusable"))
    assert sources("ann", "--run t.toml --data plays.txt") == ("plays.txt", "plays.txt")
    assert start("ann")[0].device == "auto"


def test_home_of_another_run_or_with_a_corrupted_file_is_refused() -> None:
    start("ann", "--model gpt-nano")
    for arguments in ("--model gpt-10m", "--init out"):
        with pytest.raises(ConfigError, match="with --home"):
            start("ann", arguments)
    for name, advice in (("run.toml", "remove that file"), ("inputs.json", "delete it")):
        Path("ann", name).write_text("{{")
        with pytest.raises(ConfigError, match=advice):
            start("ann", "--model gpt-nano")


def test_a_run_from_an_export_keeps_its_data_optimizer_and_batch_size() -> None:
    Path("t.toml").write_text(RUN.with_optimizer("muon").to_toml())
    _, old = start("ann", "--run t.toml --data code.txt")
    weights = dict(causal_lm.initial_weights(old.config, 1).named_parameters())
    write_hf_folder(weights, old.config, old.load_tokenizer(), Path("out"), {"run.toml": old.to_portable_toml()})
    with pytest.raises(MissingData, match=r"--data code\.txt"):
        start("ben", "--init out")
    _, new = start("ben", "--init out --data code.txt")
    assert (new.data, new.inner, new.outer) == (old.data, old.inner, old.outer)
    assert new.init_hash and organizer_key(Home("ben"), new)
    Path("out/run.toml").write_text(RUN.with_corpus(["plays.txt"]).to_toml())
    with pytest.raises(ConfigError, match="refers to the local path"):
        start("cat", "--init out")


def test_a_manifest_from_before_a_field_existed_keeps_its_definition() -> None:
    old = Manifest.parse(re.sub(r"omega = .*\n", "", RUN.to_toml()))
    assert "omega" not in old.canonical() + old.to_toml()
    assert replace(old, inner=replace(old.inner, omega=0.9)).run_id != old.run_id


UPGRADE = [
    ("run/definition.py", "    version: Literal[1] = 1\n", "    version: Literal[1] = 1\n    patience: int = 3\n"),
    ("lm/optim/config.py", "    rank: Ann", "    nesterov: bool = False\n    rank: Ann"),
    ("lm/optim/config.py", "= 0.5\n", "= 0.25\n"),
    ("lm/presets/gpt-nano.toml", "lr = 2e-3", "lr = 1e-3\nnesterov = true"),
    ("lm/models/configs.py", "_gpt2(5, 128", "_gpt2(4, 128"),
]
UPGRADED_IDS = """
from pathlib import Path
from peer.lm.daemon.config import Config
from peer.lm.manifest import Manifest
from peer.lm.daemon.startup import open_run
from peer.statesync.run_config import parse_run_config
from peer.system.home import Home

print(Manifest.preset("gpt-nano").run_id)
for flags in ({"home": "ann", "model": "gpt-nano"}, {"home": "ben", "run": "t.toml", "data": "code.txt"}):
    with open_run(Config.load(flags), Home(flags["home"]), {}, bool) as run:
        print(run.run_id)
print(Manifest.load(Path("signed.toml")).run_id)
import asyncio
fetched = asyncio.run(Manifest.from_definition(parse_run_config(Path("run.json").read_bytes()), None, Path()))
print(Manifest.parse(fetched.to_toml()).run_id)
"""


@pytest.mark.slow
def test_new_fields_and_changed_defaults_change_no_existing_run_id() -> None:
    Path("t.toml").write_text('model = "gpt-nano"\nrounds = 50')
    (_, ann), (_, ben) = start("ann", "--model gpt-nano"), start("ben", "--run t.toml --data code.txt")
    signed = ann.sign(Identity.generate())
    Path("signed.toml").write_text(signed.to_toml())
    Path("run.json").write_text(signed.canonical())
    shutil.copytree(Path(peer.__file__).parent, "peer", ignore=shutil.ignore_patterns("__pycache__"))
    for name, old, new in UPGRADE:
        text = Path("peer", name).read_text()
        assert old in text
        Path("peer", name).write_text(text.replace(old, new, 1))
    preset, *ids = subprocess.check_output([sys.executable, "-c", UPGRADED_IDS], text=True).split()
    assert preset != ann.run_id
    assert ids == [ann.run_id, ben.run_id, signed.run_id, signed.run_id]


def start_process(processes: Processes, name: str, *arguments: str) -> str:
    """Start a daemon, wait until it has trained, and return its join link."""
    rounds = len(processes.events(name, "round"))
    processes.start(name, "join", "--home", name, *arguments)
    processes.until(lambda: len(processes.events(name, "round")) > rounds + 2)
    return str(processes.events(name, "start")[-1]["link"])


@pytest.mark.realtime
def test_a_killed_process_and_a_volunteer_train_on_the_data_of_the_run(processes: Processes) -> None:
    Path("t.toml").write_text(replace(RUN, inner_steps=64, schedule=replace(RUN.schedule, warmup_rounds=0)).to_toml())
    start_process(processes, "ann", "--run", "t.toml", "--data", "code.txt", *LOCAL)
    processes.kill("ann")
    link = start_process(processes, "ann", "--run", "t.toml")
    refusal = run_peer("join", link, "--home", "ben", *LOCAL, status=1).stderr
    start_process(processes, "ben", *shlex.split(printed_options(refusal)))
    processes.until(lambda: processes.events("ben", "exchange"))
    for name in ("ben", "ann"):
        processes.stop(name)
        assert min(event["loss"] for event in processes.events(name, "round")[-3:]) < 1  # unattainable on natural text
    run_peer("export", "out", "--home", "ben", "--checkpoint", "latest")
    # The peers overfit for as long as the test takes, so their loss on the held-out code varies.
    default, code, novel = (
        json.loads(run_peer("eval", "out", "--home", "ben", "--json", *data).stdout)["loss"]
        for data in ((), ("--data", "code.txt"), ("--data", "moby-dick"))
    )
    assert code < 1 and default < novel / 2


@pytest.mark.realtime
def test_a_join_link_cannot_make_a_volunteer_read_a_path(processes: Processes) -> None:
    Path("t.toml").write_text(peer.create_run(RUN.with_corpus(["code.txt"]), "eve").to_toml())
    link = start_process(processes, "eve", "--run", "t.toml", *LOCAL)
    assert "refers to the local path" in run_peer("join", link, "--home", "ben", *LOCAL, status=1).stderr
    assert not Path("ben/run.toml").exists()
