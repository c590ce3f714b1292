"""What every installation must be able to do. `run.py` runs these tests, and pytest does not collect them otherwise."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer

import peer
from peer.replica.checkpoints import checkpoint_list
from tests.support.memory_swarm import CORPUS
from tests.support.process_swarm import DEADLINE_S, Processes, run_peer
from tests.support.tiny_llama import save_tiny_llama

pytestmark = pytest.mark.realtime

ROOT = Path(__file__).parents[2]
LOCAL = ("--listen", "127.0.0.1", "--no-lan", "--device", "cpu")


def test_the_package_is_the_installed_one() -> None:
    assert Path(peer.__file__).is_relative_to(sys.prefix)


def test_the_doctor_finds_no_error(tmp_path: Path) -> None:
    report = json.loads(run_peer("doctor", "--json", "--model", "gpt-nano", "--home", tmp_path).stdout)
    assert report["findings"]


def test_two_peers_end_on_one_model_that_transformers_loads(processes: Processes) -> None:
    folder = processes.folder / "swarm"
    run_peer("swarm", "--peers", "2", "--rounds", "2", "--device", "cpu", "--home", folder)
    homes = [path.parent for path in folder.glob("*/run.toml")]
    assert [processes.events(f"swarm/{home.name}", "stop")[-1]["verdict"] for home in homes] == ["one-model"] * 2
    run_peer("export", folder / "model", "--home", homes[0])
    model = AutoModelForCausalLM.from_pretrained(folder / "model")
    tokens = torch.tensor([list(CORPUS.read_bytes()[:64])])
    assert model(tokens, labels=tokens).loss < 4.5  # 5.5 before training


def test_lora_exports_an_adapter_that_lowers_the_loss(tmp_path: Path) -> None:
    base = save_tiny_llama(tmp_path / "base")
    run_peer("join", "--init", base, "--data", CORPUS, "--lora", "2", *LOCAL, "--home", tmp_path / "home")
    run_peer("export", tmp_path / "adapter", "--home", tmp_path / "home")
    model = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(base), tmp_path / "adapter")
    tokens = AutoTokenizer.from_pretrained(base)(CORPUS.read_text()[:1000], return_tensors="pt").input_ids
    with model.disable_adapter():
        before = model(tokens, labels=tokens).loss
    assert model(tokens, labels=tokens).loss < before


def test_lora_learns_conversations_and_exports_a_merged_model(tmp_path: Path) -> None:
    base = save_tiny_llama(tmp_path / "base")
    (base / "chat_template.jinja").write_text(
        "{% for each in messages %}{{ each.role }}: {{ each.content }}<eos>{% endfor %}"
        "{% if add_generation_prompt %}assistant: {% endif %}"
    )
    data = tmp_path / "chats.jsonl"
    data.write_text("".join(json.dumps({"prompt": f"Question {at}", "completion": "42"}) + "\n" for at in range(200)))
    run_peer("join", "--init", base, "--data", data, "--lora", "8", *LOCAL, "--home", tmp_path / "home")
    run_peer("export", tmp_path / "model", "--merge", "--home", tmp_path / "home")
    tokenizer = AutoTokenizer.from_pretrained(tmp_path / "model")
    question = [{"role": "user", "content": "Question 1000"}]
    prompt = tokenizer.apply_chat_template(question, add_generation_prompt=True, return_tensors="pt")
    output = AutoModelForCausalLM.from_pretrained(tmp_path / "model").generate(**prompt, max_new_tokens=3)
    assert tokenizer.decode(output[0]).endswith("42<eos>")


def test_the_script_of_the_readme_trains(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (script,) = re.findall(r"(?s)```python\n(# train\.py.*?)```", (ROOT / "README.md").read_text())
    script = re.sub(r"rounds=\d+, round_seconds=\d+", "rounds=3, round_seconds=1", script)
    script = script.replace("home=", "listen='127.0.0.1', lan=False, home=")
    monkeypatch.setenv("HOME", str(tmp_path))
    subprocess.run([sys.executable, "-c", script], cwd=tmp_path, check=True, timeout=DEADLINE_S)
    assert checkpoint_list.select(tmp_path / "my-net", "latest").round == 3
