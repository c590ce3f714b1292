"""LoRA runs on tiny models, tested against plain peft."""

import errno
import json
import shlex
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import peft
import pytest
import torch
from transformers import AutoModelForCausalLM, BitsAndBytesConfig

from peer.errors import ConfigError, Unreachable
from peer.events import TaskInfo
from peer.lm.daemon.config import Config
from peer.lm.daemon.download import download_base
from peer.lm.daemon.setup import set_up_training
from peer.lm.daemon.startup import requested_run
from peer.lm.data.sampler import Cursor
from peer.lm.device import Backend
from peer.lm.export.loading import load_model
from peer.lm.export.model_folder import write_hf_folder
from peer.lm.fine_tuning import define_fine_tuning
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm
from peer.lm.models.lora import LoraConfig
from peer.lm.models.tokenizer import load_tokenizer
from peer.lm.training.gradient_accumulation import GradientAccumulator
from peer.lm.training.host_memory import training_need
from peer.lm.training.trainer import Trainer
from peer.net.memory_network import MemoryNetwork
from peer.replica.checkpoints import checkpoint
from peer.replica.checkpoints.retention import CheckpointInfo, keeps_optimizer, plan_retention
from peer.replica.state import hash_model, state_of
from peer.run.definition import RESTRICTED
from peer.run.schedule import ScheduleConfig
from peer.statesync import run_config
from peer.system.event_log import KEPT_FILES, LIMIT_BYTES
from peer.system.home import Home
from tests.lm.join_command import start
from tests.lm.local_training import LocalPeer, assert_equal, sequences, tiny
from tests.lm.trained_home import invoke, save_home
from tests.support.memory_swarm import CORPUS, MemorySwarm, tiny_run
from tests.support.process_swarm import STEP_S, Processes, run_peer

CONFIG = {"hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 1, "vocab_size": 257}
CONFIG |= {"num_attention_heads": 2, "num_key_value_heads": 2, "max_position_embeddings": 32}
BASE = Path("my base")


@pytest.fixture(autouse=True)
def private_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("huggingface_hub.constants.HF_ASSETS_CACHE", str(tmp_path / "assets"))
    monkeypatch.setenv("HF_ASSETS_CACHE", str(tmp_path / "assets"))


def lora_run(like: Manifest, kind: str = "llama", in_4bit: bool = False) -> Any:
    config = like.config if kind == "gpt2" else {**CONFIG, "model_type": kind}
    write_hf_folder(causal_lm.build_model(config, 7).state_dict(), config, load_tokenizer("bytes"), BASE)
    new = define_fine_tuning(BASE, rank=4, load_in_4bit=in_4bit)
    return replace(like, config=new.config, lora=new.lora, inner=replace(new.inner, lr=0.01), schedule=ScheduleConfig())


def local_peer(run: Any, dtype: torch.dtype = torch.float32) -> LocalPeer:
    model = run.lora.load(run.lora.find_base(run.base_cache, BASE), run.config, dtype)
    gradients = GradientAccumulator(model, Backend(torch.device("cpu"), dtype), 4, 16)
    return LocalPeer(run, Trainer(run, gradients, sequences(run)))


def load_base(in_4bit: bool, folder: Path = BASE) -> Any:
    """Load a model as QLoRA's authors recommend, with transformers alone."""
    nf4 = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True)
    return AutoModelForCausalLM.from_pretrained(folder, **({"quantization_config": nf4} if in_4bit else {})).train()


@pytest.mark.slow
@pytest.mark.parametrize("in_4bit", [False, True], ids=["lora", "qlora"])
@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float32, 1e-6), (torch.bfloat16, 1e-3)])
def test_single_peer_matches_a_plain_peft_loop(
    dtype: torch.dtype, tolerance: float, in_4bit: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.lm.models.loss.CHUNK_LOGITS", 16 * 257)
    monkeypatch.setattr("peer.lm.training.gradient_accumulation.MAX_CPU_ADAPTER_TOKENS", 0)
    run = lora_run(tiny(gain=1.0, inner_steps=1, rounds=8), in_4bit=in_4bit)
    peer, config = local_peer(run, dtype), peft.LoraConfig(r=4, lora_alpha=32, target_modules="all-linear")
    assert {each.dtype for each in state_of(peer.trainer.model).fixed.values()} == {
        dtype,
        torch.uint8 if in_4bit else dtype,
    }
    assert peer.state.init_hash == hash_model(state_of(run.initial_model(), with_frozen=False))
    model: Any = peft.get_peft_model(load_base(in_4bit), config)
    model.get_base_model().load_state_dict(peer.copy_weights(), strict=False)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, (0.5, 0.95), weight_decay=0.0)
    for batch in torch.from_numpy(sequences(run).read(Cursor(), 32)[0]).chunk(8):
        loss = model(input_ids=batch, labels=batch).loss
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        assert peer.train().rounds[-1]["loss"] == pytest.approx(loss.item(), rel=tolerance)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "in_4bit"), [("gpt2", False), ("gpt2", True), ("mixtral", True)])
def test_exported_adapters_and_merged_models_have_the_trained_logits(kind: str, in_4bit: bool) -> None:
    run, home, tokens = lora_run(tiny(), kind, in_4bit), Home("home"), torch.arange(12)[None]
    peer = local_peer(run).train(3)
    home.create()
    run.store(home)
    checkpoint.save(home.path, peer.leave(), run.run_id)
    invoke("export adapter --home home")
    invoke("export merged --merge --home home")
    models: list[Any] = [peft.PeftModel.from_pretrained(load_base(in_4bit), "adapter").train()]
    models += [load_base(in_4bit, Path("adapter")), AutoModelForCausalLM.from_pretrained("merged")]
    models += [load_model(Path(name)).model.eval() for name in ("home", "adapter", "merged")]
    for model in models:
        assert_equal(model(tokens).logits, peer.trainer.model(tokens).logits, atol=1e-5)
    assert define_fine_tuning(Path("merged")).lora is None


@pytest.mark.slow
def test_an_exported_adapter_is_trained_further_from_its_own_weights() -> None:
    run, home = lora_run(tiny()), Home("home")
    peer = local_peer(run).train(3)
    home.create()
    run.store(home)
    checkpoint.save(home.path, peer.leave(), run.run_id)
    invoke("export adapter --home home")
    config, further = start("next", f"--init adapter --data {CORPUS} --device cpu")
    trainer, *_ = set_up_training(config, further, Home("next"), TaskInfo())
    assert further.run_id != run.run_id and further.lora == run.lora
    assert further.init_hash == hash_model(state_of(trainer.model, with_frozen=False))  # Joiners download it.
    tokens = torch.arange(12)[None]
    assert_equal(trainer.model(tokens).logits, peer.trainer.model(tokens).logits)


@pytest.mark.slow
def test_whoever_continues_the_adapter_of_friends_alone_gets_the_defaults_of_one_peer() -> None:
    lora_run(tiny())
    new = f"--init '{BASE}' --lora 4 --data {CORPUS} --device cpu"
    _, friends = start("friends", f"{new} --peers 4")
    save_home(friends, friends.initial_model(BASE), "friends")
    invoke("export adapter --home friends --no-eval")
    _, further = start("further", f"--init adapter --data {CORPUS} --device cpu")
    _, alone = start("alone", new)
    assert (further.exchange, further.tokens) == (alone.exchange, alone.tokens) != (friends.exchange, friends.tokens)


def test_a_router_that_returns_several_tensors_is_not_adapted() -> None:
    sizes = {"hidden_size": 16, "intermediate_size": 16, "intermediate_size_mlp": 16, "head_dim": 8, "vocab_size": 32}
    counts = {"num_hidden_layers": 1, "num_attention_heads": 2, "num_key_value_heads": 2, "num_local_experts": 2}
    model = causal_lm.build_model({"model_type": "llama4_text", **sizes, **counts}, 0)
    tokens = torch.arange(8)[None]
    expected = model(tokens).logits
    assert_equal(LoraConfig(rank=2, files=()).inject(model)(tokens).logits, expected)


def test_the_base_model_is_copied_to_a_drive_without_links(monkeypatch: pytest.MonkeyPatch) -> None:
    run = lora_run(tiny())
    monkeypatch.setattr(Path, "symlink_to", Mock(side_effect=OSError(errno.EOPNOTSUPP, "Operation not supported")))
    run.lora.find_base(run.base_cache, BASE)
    assert run.lora.find_base(run.base_cache) == run.base_cache


def test_the_memory_of_a_4_bit_base_is_computed_from_its_shapes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(CONFIG, "hidden_size", 128)
    monkeypatch.setitem(CONFIG, "intermediate_size", 256)
    run = lora_run(tiny(), in_4bit=True)
    model = run.lora.load(BASE, run.config, torch.bfloat16)
    stored = [each for name, each in model.state_dict().items() if name.endswith(("weight", "absmax"))]
    one_matrix_bytes = 2 * 128 * 256
    estimate = training_need(run, Backend(torch.device("cpu"), torch.bfloat16)).parts["weights"]
    assert estimate == sum(each.nbytes for each in stored) + one_matrix_bytes


def test_a_4_bit_base_is_part_of_the_run_and_needs_adapters_and_bitsandbytes(monkeypatch: pytest.MonkeyPatch) -> None:
    lora_run(tiny())
    options = f"--init '{BASE}' --data {CORPUS} --tokens 2000 --home home"
    invoke(f"run new 4.toml --lora 4 --load-in-4bit {options}")
    invoke(f"run new 16.toml --lora 4 {options}")
    assert [Manifest.load(Path(name)).is_4bit for name in ("4.toml", "16.toml")] == [True, False]
    with pytest.raises(ConfigError, match="add --lora"):
        invoke(f"run new all.toml --load-in-4bit {options}")
    with pytest.raises(ConfigError, match="omit --load-in-4bit"):
        requested_run(Config(home=Path("new"), run=Path("16.toml"), model="", load_in_4bit=True))
    monkeypatch.setitem(sys.modules, "bitsandbytes", None)
    with pytest.raises(ConfigError, match="pip install bitsandbytes"):
        requested_run(Config(home=Path("new"), init=BASE, model="", lora=4, load_in_4bit=True))


def test_a_changed_base_and_unsafe_file_names_are_refused() -> None:
    run = lora_run(tiny())
    run.lora.find_base(run.base_cache, BASE)
    (BASE / "model.safetensors").write_bytes((BASE / "model.safetensors").read_bytes()[:-1] + b"x")
    for init in (None, BASE):
        with pytest.raises(ConfigError, match="--init"):
            run.initial_model(init)
    for name in ("../model.safetensors", "pytorch_model.bin"):
        with pytest.raises(ConfigError, match=r"lora\.files"):
            Manifest.parse(run.to_toml().replace("model.safetensors", name))


@pytest.mark.slow
@pytest.mark.virtual
async def test_peers_share_only_adapters_and_a_download_of_the_base_resumes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = MemorySwarm(tmp_path, run := lora_run(tiny_run(rounds=10**6)))
    swarm.join("ann", init=BASE)
    await swarm.train(1, "ann")
    await swarm.join_and_exchange("ben")
    monkeypatch.setattr("huggingface_hub.constants.HF_ASSETS_CACHE", str(tmp_path / "elsewhere"))
    (name, *checks), client = run.lora.files[1], MemoryNetwork(swarm.hub, "new")
    await client.start(lambda stream: stream.close())
    run.base_cache.mkdir(parents=True)
    for downloaded in ((BASE / name).read_bytes()[:1000], b"corrupted"):
        (run.base_cache / f"{name}.part").write_bytes(downloaded)
        await run_config.download_attachment(client, run, RESTRICTED + name, *checks)
        assert (run.base_cache / name).read_bytes() == (BASE / name).read_bytes()
        (run.base_cache / name).unlink()
    await swarm.stop()
    saved = checkpoint.load(tmp_path / "ben", run.run_id)
    assert saved is not None and all(".lora_" in each for each in saved.state.model_tensors)


def test_peers_of_a_lora_run_may_have_different_data() -> None:
    lora_run(tiny())
    assert define_fine_tuning(BASE, rank=4).exchange.non_iid


def test_a_run_for_three_peers_covers_three_files_and_makes_more_passes() -> None:
    lora_run(tiny())
    for peers in (1, 3):
        invoke(f"run new {peers}.toml --init '{BASE}' --lora 4 --data {CORPUS} --peers {peers} --home home")
    one, three = Manifest.load(Path("1.toml")), Manifest.load(Path("3.toml"))
    assert one.tokens and three.peers == 3
    assert three.tokens == pytest.approx(3 * 3**0.5 * one.tokens, rel=0.01)  # The epochs are rounded.
    assert three.exchange.equal_weights and three.exchange.max_steps_per_sweep
    assert not (one.exchange.equal_weights or one.exchange.max_steps_per_sweep)
    invoke("run new preset.toml --model gpt-nano --peers 3 --home home")
    assert Manifest.load(Path("preset.toml")).peers == 3


def test_edited_token_budget_overrides_the_epochs() -> None:
    lora_run(tiny())
    options = f"--init '{BASE}' --data {CORPUS} --home home"
    invoke(f"run new a.toml --lora 4 {options}")
    edited = replace(Manifest.load(Path("a.toml")).unsigned(), tokens=768)
    Path("a.toml").write_text(edited.to_toml())
    invoke(f"run new b.toml --run a.toml {options}")
    assert edited.epochs and Manifest.load(Path("b.toml")).tokens == 768


@pytest.mark.parametrize(("planned", "override"), [(3, None), (9, 1)])
@pytest.mark.virtual
@pytest.mark.slow
async def test_training_waits_for_all_peers_unless_overridden(planned: int, override: int | None) -> None:
    swarm = MemorySwarm(Path.cwd(), tiny_run(rounds=10**6, peers=planned))
    swarm.join("ann")
    swarm.join("ben")
    await swarm.until(lambda: swarm.events("ann", "reachability") and swarm.events("ben", "reachability"))
    assert [swarm.node(name).replica.state.step for name in ("ann", "ben")] == [0, 0]
    await swarm.until(lambda: any(each["what"] == "waiting" for each in swarm.events("ann", "alarm")))
    swarm.join("cy", peers=override)
    await swarm.train(1, "ann", "ben", "cy")
    await swarm.peers["cy"].stop()
    await swarm.train(2, "ann")
    await swarm.stop()


def test_a_home_for_smollm2_stays_under_300_mb_for_a_month_even_while_saving() -> None:
    weights, tokenizer_and_data = 19_592_608, 10e6  # bytes, for rank 16
    budget, kept = lora_run(tiny()).disk_budget(4 * 4_884_480), list[CheckpointInfo]()
    for time in range(0, 30 * 86_400, 3600):
        kept.insert(0, CheckpointInfo(time=time, weights_bytes=weights, optimizer_bytes=58_843_512))
        assert sum(each.size_bytes for each in kept) + (KEPT_FILES + 1) * LIMIT_BYTES + tokenizer_and_data < 300e6
        plan = zip(kept, plan_retention(kept, budget), strict=True)
        kept = [each if keeps_optimizer(why) else replace(each, optimizer_bytes=0) for each, why in plan if why]
    assert len(kept) == 4


@pytest.mark.realtime
@pytest.mark.parametrize("options", ["", "--lora 4 --load-in-4bit"])
def test_command_printed_by_run_new_starts_the_run(options: str) -> None:
    lora_run(tiny())
    printed = invoke(f"run new ft.toml --init '{BASE}' --data {CORPUS} --tokens 2000 --home home {options}")
    assert str(Path.cwd()) not in Path("ft.toml").read_text()
    command = shlex.split(printed.partition("Start it:")[2].splitlines()[0])
    run_peer(*command[1:], "--no-lan", "--device", "cpu,cpu")
    assert json.loads(invoke("eval home --json"))["round"] > 0


@pytest.mark.realtime
def test_a_joiner_of_an_invitation_only_run_gets_the_base_once_invited(
    processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    lora_run(tiny())
    Path("own.txt").write_text(CORPUS.read_text().lower())
    invoke(f"run new ft.toml --init '{BASE}' --lora 4 --data {CORPUS} --duration 15min --invitation-only --home ann")
    processes.step_s = STEP_S
    processes.start("ann", "join", "--run", "ft.toml", "--init", BASE, "--home", "ann", "--no-lan")
    processes.until(lambda: processes.events("ann", "start"))
    run = Manifest.load(Path("ft.toml"))
    shared = run.link().via(processes.events("ann", "start")[0]["bootstraps"])
    monkeypatch.setenv("HF_ASSETS_CACHE", str(processes.folder / "elsewhere"))
    monkeypatch.setattr("huggingface_hub.constants.HF_ASSETS_CACHE", str(processes.folder / "elsewhere"))
    with pytest.raises(ConfigError, match="invitation-only"):
        download_base(run, Config.of({"link": str(shared)}), Home("ben"))
    link = invoke("run invite Ben --run ft.toml --home ann").split()[-1]
    processes.start("ben", "join", link, "--data", "own.txt", "--home", "ben", "--no-lan")
    processes.until(lambda: processes.events("ben", "round"))  # The card credits completed rounds that have arrived.
    exchanges = len(processes.events("ben", "exchange"))
    processes.until(lambda: len(processes.events("ben", "exchange")) > exchanges + 1)
    processes.stop("ben")
    invoke(f"export out {link}")
    assert "| Ben | " in Path("out/README.md").read_text()
    assert json.loads(invoke("eval out --home ben --json"))["run_id"] == run.run_id


@pytest.mark.realtime
@pytest.mark.release
def test_a_real_model_from_the_hub_learns_an_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    monkeypatch.setenv("HF_HUB_OFFLINE", "0")
    try:
        run = define_fine_tuning(Path("hf:HuggingFaceTB/SmolLM2-135M-Instruct"), rank=16)
    except Unreachable as error:
        pytest.skip(str(error))
    chat = [{"role": "user", "content": "Who are you?"}, {"role": "assistant", "content": "Call me Ishmael."}]
    Path("chats.jsonl").write_text(20 * (json.dumps({"messages": chat}) + "\n"))
    run = replace(run, data=replace(run.data, batch=1, sequence_length=48)).with_length(16 * 48, None, None)
    Path("ft.toml").write_text(run.to_toml())
    run_peer("join", "--run", "ft.toml", "--data", "chats.jsonl", "--home", "home", "--no-lan")
    invoke("export out --home home")
    assert invoke("generate 'Who are you?' --model out --temperature 0 --tokens 12") == "Call me Ishmael.\n"
