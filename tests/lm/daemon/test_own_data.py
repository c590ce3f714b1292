"""Friends fine-tune on small and long data of their own, and each sees how much the model has learned of it."""

import json
import random
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForCausalLM

from peer.events import EventRecord
from peer.lm.daemon.run_data import pin_corpus
from peer.lm.data.token_files import load_corpus
from peer.lm.export.verification import Verifier
from peer.lm.fine_tuning import define_fine_tuning
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm
from peer.lm.models.packing import IGNORE_INDEX, PADDING, UNLABELED, split_conversations, token_ids
from peer.lm.training.evaluation import heldout_text, training_sample
from peer.monitoring.status import fold, read_status
from peer.monitoring.wording import describe_improvement
from peer.replica.checkpoints import checkpoint
from peer.run.schedule import ScheduleConfig
from peer.system.home import Home
from tests.lm.chat_templates import CONFIG, chat_run, turns
from tests.support.memory_swarm import MemorySwarm, tiny_run
from tests.support.process_swarm import Processes, run_peer

BASE = Path("base")
SYSTEM = "S"
LABELS = len("aaaa") + 2  # The end of the turn and its newline are trained on too.


@pytest.fixture(autouse=True)
def base_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("huggingface_hub.constants.HF_ASSETS_CACHE", str(tmp_path / "assets"))
    monkeypatch.setenv("HF_ASSETS_CACHE", str(tmp_path / "assets"))
    chat_run(BASE.absolute())
    model: Any = causal_lm.build_model(CONFIG, 7)  # The seed of the run would let every peer build these weights.
    model.save_pretrained(BASE)


def write_chats(name: str, answers: Sequence[str], question: str = "Q") -> str:
    chats = (turns(f"{question}{number}", each, system=SYSTEM) for number, each in enumerate(answers))
    Path(name).write_text("".join(json.dumps({"messages": each}) + "\n" for each in chats))
    return str(Path(name).absolute())


def heldout_loss(folder: Path, path: str) -> float:
    """Return the loss of a saved model on the held-out conversations of a file, as transformers computes it."""
    tokens = load_corpus(path, Manifest.from_folder(BASE.absolute()).load_tokenizer(), None, length=1024).heldout
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    total = 0.0
    for chat in split_conversations(tokens[tokens != PADDING[0]]):
        ids = torch.tensor(token_ids(chat).tolist())
        labels = torch.where(torch.tensor(chat < UNLABELED), ids, IGNORE_INDEX)
        total += model(ids[None], labels=labels[None]).loss.item() * (chat < UNLABELED).sum()
    return float(total / (tokens < UNLABELED).sum())


def facts(count: int, seed: int = 0) -> list[str]:
    """Return answers that say nothing about each other."""
    draw = random.Random(seed)
    return ["".join(chr(draw.randrange(33, 127)) for _ in range(6)) for _ in range(count)]


@pytest.mark.realtime
def test_friends_with_short_and_with_long_conversations_see_their_improvement(processes: Processes) -> None:
    files = {
        "ann": write_chats("ann.jsonl", ["aaaa"] * 30),
        "ben": write_chats("ben.jsonl", ["bbbb"] * 30, question="long " * 60),
    }
    options = ("--no-lan", "--device", "cpu")
    create = ("--init", BASE, "--lora", "4", "--peers", "2", "--tokens", "10000")
    processes.start("ann", "join", *create, "--data", files["ann"], "--home", "ann", *options)
    processes.until(lambda: processes.events("ann", "start"))
    link = processes.events("ann", "start")[0]["link"]
    processes.start("ben", "join", link, "--data", files["ben"], "--home", "ben", *options)
    processes.until(lambda: all(each.poll() == 0 for each in processes.processes.values()))
    assert Manifest.load(Path("ann/run.toml")).data.sequence_length == 128
    assert "this peer uses 1 sequence of 512 tokens" in processes.log("ben")
    ann, ben = (sum(each["steps"] for each in processes.events(name, "round")) for name in files)
    assert ann == pytest.approx(ben, rel=0.3) and 128 * (ann + ben) == pytest.approx(10000, rel=0.2)
    run_peer("export", "merged", "--merge", "--home", "ben")
    assert "context length" not in run_peer("generate", "long " * 60, "--tokens", "1", "--home", "ann").stderr
    assert (
        json.loads(run_peer("eval", "--data", files["ben"], "--json", "--home", "ann").stdout)["tokens"] == 30 * LABELS
    )
    for name, path in files.items():
        (found,) = processes.events(name, "improvement")
        assert found["since_round"] is None and found["heldout_tokens"] == 2 * LABELS
        assert found["heldout_before"] == pytest.approx(heldout_loss(BASE, path), rel=1e-3)
        assert found["heldout_after"] == pytest.approx(heldout_loss(Path("merged"), path), rel=0.02)
        assert found["training_after"] < 0.9 * found["training_before"]
        for text in (processes.log(name), run_peer("status", "--home", name).stdout):
            assert f"{found['heldout_before']:.3f} → {found['heldout_after']:.3f}" in text
        assert "2 of 30 conversations" in processes.log(name)


def fine_tuning_run(rank: int | None, corpus: str, rounds: int, lr: float = 0.01) -> Manifest:
    new = define_fine_tuning(BASE.absolute(), rank=rank)
    like = tiny_run(rounds=rounds)
    return replace(
        like,
        **{name: getattr(new, name) for name in ("model", "config", "tokenizer", "chat", "lora", "init_hash")},
        data=replace(like.data, corpus=(corpus,), batch=4, sequence_length=256),
        inner=replace(new.inner, lr=lr),
        exchange=replace(like.exchange, non_iid=new.exchange.non_iid),
        schedule=ScheduleConfig(),
    )


async def finish(swarm: MemorySwarm, *names: str) -> list[EventRecord]:
    """Wait for the end of the run, and return each peer's improvement."""
    await swarm.end()
    return [swarm.events(each, "improvement")[-1] for each in names]


@pytest.mark.virtual
@pytest.mark.slow
@pytest.mark.parametrize("rank", [4, None])
async def test_the_baseline_is_the_first_model_that_a_peer_has_had_on_its_own_data(rank: int | None) -> None:
    corpus = write_chats("ann.jsonl", ["aaaa"] * 30)
    own = write_chats("ben.jsonl", ["bbbb"] * 100)
    swarm = MemorySwarm(Path.cwd(), fine_tuning_run(rank, corpus, rounds=10))
    swarm.join("ann", init=BASE)
    await swarm.train(2, "ann")
    await swarm.peers["ann"].stop()
    swarm.join("ann")
    await swarm.train(1, "ann")
    swarm.join("ben", data=(corpus, own))
    ann, ben = await finish(swarm, "ann", "ben")
    assert ann["since_round"] is None and ann["heldout_before"] == pytest.approx(heldout_loss(BASE, corpus), rel=1e-3)
    assert ben["heldout_tokens"] == 5 * LABELS and ben["training_after"] < ben["training_before"]
    if rank:
        assert ben["since_round"] is None
        assert ben["heldout_before"] == pytest.approx(heldout_loss(BASE, own), rel=1e-3)
    else:
        assert ben["since_round"] >= 3
    swarm.join("ben", data=(corpus, own), serve=True)
    await swarm.until(lambda: swarm.peers["ben"].phase == "serving")
    await swarm.stop()
    shown = read_status(Home("ben")).improvement
    assert shown and vars(shown) == pytest.approx({name: ben[name] for name in vars(shown)})


@pytest.mark.virtual
@pytest.mark.slow
@pytest.mark.parametrize("rank", [4, None])
async def test_a_baseline_without_a_general_loss_is_completed_if_the_first_model_is_at_hand(rank: int | None) -> None:
    corpus = write_chats("ann.jsonl", ["aaaa"] * 30)
    swarm = MemorySwarm(Path.cwd(), fine_tuning_run(rank, corpus, rounds=4))
    swarm.join("ann", init=BASE)
    await swarm.train(1, "ann")
    await swarm.peers["ann"].stop()
    stored = json.loads(Home("ann").baseline.read_text())
    Home("ann").baseline.write_text(
        json.dumps({key: stored[key] for key in ("samples", "round", "heldout", "training")})
    )
    swarm.join("ann")
    (found,) = await finish(swarm, "ann")
    assert found["since_round"] is None and found["heldout_before"] == pytest.approx(stored["heldout"], rel=1e-4)
    assert found["general_before"] == (pytest.approx(stored["general"], rel=1e-4) if rank else None)
    assert ("4,096 tokens" in describe_improvement(found)) == bool(rank)
    old = {key: value for key, value in found.items() if not key.startswith("general")}
    shown = fold([old]).improvement
    assert shown and f"{found['heldout_after']:.3f}" in describe_improvement(vars(shown))


@pytest.mark.virtual
@pytest.mark.slow
async def test_a_friend_with_thirty_chats_trains_in_a_run_for_two_thousand() -> None:
    run = pin_corpus(fine_tuning_run(None, write_chats("ann.jsonl", ["aaaa"] * 2000), rounds=2))
    data = replace(run.data, sequence_length=1024)
    swarm = MemorySwarm(Path.cwd(), replace(run, data=data, peers=2, exchange=replace(run.exchange, non_iid=True)))
    swarm.join("ann", init=BASE, data=("ann.jsonl",))
    await swarm.until(lambda: swarm.events("ann", "start"))
    swarm.join("ben", data=(own := write_chats("ben.jsonl", ["bbbb"] * 30),))
    (ben,) = await finish(swarm, "ben")
    assert all(each["tokens"] == 8 * 128 * each["steps"] for each in swarm.events("ben", "round"))
    assert swarm.events("ben", "validation") and swarm.peers["ben"].verdict == "one-model"
    assert (ben["since_round"], ben["heldout_tokens"]) == (0, 2 * LABELS)
    assert ben["heldout_before"] == pytest.approx(heldout_loss(BASE, own), rel=0.01)  # A download is quantized.


@pytest.mark.virtual
@pytest.mark.slow
@pytest.mark.parametrize("is_ruined", [False, True])
async def test_facts_that_are_learned_by_heart_are_no_defect_but_a_ruined_model_is(is_ruined: bool) -> None:
    corpus = write_chats("facts.jsonl", facts(30))
    run = fine_tuning_run(None, corpus, rounds=3 if is_ruined else 30, lr=3.0 if is_ruined else 0.01)
    swarm = MemorySwarm(Path.cwd(), run)
    swarm.join("ann", init=BASE)
    (found,) = await finish(swarm, "ann")
    assert swarm.events("ann", "validation") and found["heldout_after"] > 1.2 * found["heldout_before"]
    assert swarm.peers["ann"].verdict == ("degraded" if is_ruined else "one-model")
    alarms = swarm.events("ann", "alarm")
    assert is_ruined or (not alarms and found["training_after"] < 0.5 * found["training_before"])
    tokenizer = run.load_tokenizer()
    text = heldout_text(run, tokenizer, None, None)
    verifier = Verifier(run, text, "facts", torch.device("cpu"), training_sample(run, tokenizer, None))
    saved = checkpoint.load(Path("ann"), run.run_id)
    assert saved and verifier.measure(saved.state.model_tensors).is_broken == is_ruined
