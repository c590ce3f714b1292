"""Every command of the README runs as a whole process on one of the emulated machines, with tiny models."""

import re
import shlex
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from docs import figures
from peer.lm.manifest import Manifest
from tests.lm.local_training import tiny
from tests.support import fork_server
from tests.support.fork_server import PEER
from tests.support.second_device.machines import GIB, MACHINES, MIB, ROOT, Machine, environment
from tests.support.shell import Shell, Step, steps
from tests.support.tiny_llama import save_tiny_llama

README = (ROOT / "README.md").read_text()
SECTIONS = {text.partition("\n")[0]: text for text in README.split("\n## ")}

TESTED_SECTIONS = {"Install", "Join a run", "Train with friends", "Fine-tune with friends", "Wrap your own loop"}
MENTIONED = {
    "peer benchmark": "peer benchmark --model gpt-nano",
    "peer doctor": "peer doctor",
    "peer web": "peer web --port 0 --home ben",
    "peer run invite NAME": "peer run invite Ada --home ann",
    "peer run forecast": "peer run forecast --model gpt-125m --duration 1d",
    "peer join LINK --data FILE": "peer join peerloom:LINK --data chats.jsonl --home ben",
    "peer preview": "peer preview --init base --lora 16 --data chats.jsonl",
    "peer exec python train.py": "peer exec python train.py",
}
"""How the commands in the README's sentences are run."""


def test_no_command_is_forgotten() -> None:
    assert {heading for heading in SECTIONS if section(heading)} == TESTED_SECTIONS
    prose = figures.BLOCK.sub("", README)  # A figure is generated from the output of the command that it names.
    assert set(re.findall(r"`(peer [^`]+)`", prose)) <= {*MENTIONED, *(each.command for each in section("Install"))}


def section(heading: str) -> list[Step]:
    """Return a section's steps without their comments, except the installation."""
    found = [replace(step, command=step.command.partition(" #")[0].strip()) for step in steps(SECTIONS[heading])]
    return [step for step in found if not step.command.startswith(("make ", "docker ", "sh install.sh"))]


@contextmanager
def shell_on(machine: str | Machine, folder: Path) -> Iterator[Shell]:
    """Yield a shell whose commands must compute on the device, without a race and without spilling."""
    (folder / "tiny.toml").write_text(replace(tiny(optimizer="muon"), inner_steps=8, rounds=1000).to_toml())
    with closing(Shell(folder)) as shell:
        shell.environment |= environment(machine, folder)
        shell.environment |= {"HOME": str(folder), "HF_ASSETS_CACHE": str(folder / "assets")}
        yield shell
        shell.stop_peers()
    assert set((folder / "twin.log").read_text().splitlines()) == {"computed"}


def run_section(shell: Shell, heading: str, stand_ins: dict[str, str], suffix: str = "") -> str:
    output = ""
    for step in section(heading):
        for original, stand_in in stand_ins.items():
            step = Step(step.command.replace(original, stand_in), step.file, step.text.replace(original, stand_in))
        output += shell.run(replace(step, command=step.command + suffix))
    return output


@pytest.mark.realtime
def test_three_peers_on_a_card_with_a_desktop_end_on_one_model(tmp_path: Path) -> None:
    with shell_on("desktop", tmp_path) as shell:
        run = Manifest.load(tmp_path / "tiny.toml")  # The emulated card's time depends on the number of batches.
        (tmp_path / "tiny.toml").write_text(replace(run, data=replace(run.data, batch=64)).to_toml())
        output = run_section(shell, "Install", {"peer swarm": "peer swarm --run tiny.toml --rounds 4 --home demo"})
        assert MACHINES["desktop"].name in output
        assert (tmp_path / "twin.log").read_text().count("computed") == 4  # three peers, and the evaluation
        for home in ("demo/peer-1", "demo/peer-2", "demo/peer-3"):
            assert not shell.events(home, "pause")
            assert shell.events(home, "exchange")
            assert shell.events(home, "stop")[0]["verdict"] == "one-model"


@pytest.mark.realtime
def test_a_run_is_started_and_joined_on_a_full_card_under_wsl2(tmp_path: Path) -> None:
    machine = replace(MACHINES["wsl2"], desktop_bytes=7 * GIB + 200 * MIB, pinnable_bytes=0)
    with shell_on(machine, tmp_path) as shell:
        shell.run(Step("peer run new signed.toml --run tiny.toml --home ann"))
        run_section(shell, "Train with friends", {"--model gpt-125m --duration 1d": "--run signed.toml"}, " --home ann")
        run_section(shell, "Join a run", {}, " --home ben")
        shell.run(Step(MENTIONED["peer run forecast"]))
        assert "peerloom:" in shell.run(Step(MENTIONED["peer run invite NAME"]))
        shell.start("web", PEER, *shlex.split(MENTIONED["peer web"])[1:])
        shell.wait_for_output("web", "http://")
        shell.kill("web")
        del shell.processes["web"]
        assert "offloaded" in shell.log("ben")
        assert not shell.events("ann", "pause") and not shell.events("ben", "pause")
    assert (tmp_path / "our-model" / "model.safetensors").exists()


@pytest.mark.realtime
def test_two_peers_fine_tune_in_float16_on_two_t4s(tmp_path: Path) -> None:
    save_tiny_llama(tmp_path / "base")
    (tmp_path / "chats.jsonl").write_text('{"prompt": "What is 6 times 7?", "completion": "42"}\n' * 20_000)
    stand_ins = {"hf:HuggingFaceTB/SmolLM2-135M-Instruct": "base --rounds 1000", "my-lora": "ann"}
    with shell_on("two-t4", tmp_path) as shell:
        assert "42" in shell.run(Step(MENTIONED["peer preview"]))
        run_section(shell, "Fine-tune with friends", stand_ins)
        shell.run(Step(MENTIONED["peer join LINK --data FILE"] + " --device twin:1"))
        for home, device in (("ann", "twin"), ("ben", "twin:1")):
            start = shell.events(home, "start")[0]
            assert start["device"].startswith(device) and start["dtype"] == "float16"
    assert (tmp_path / "my-adapter" / "adapter_config.json").exists()


@pytest.mark.realtime
@pytest.mark.release  # The emulated cards need a core each to finish within the timeout of a check.
def test_the_benchmark_finds_no_wrong_result_on_two_t4s(tmp_path: Path) -> None:
    # One check fills the card, whose memory is really RAM.
    with shell_on(replace(MACHINES["two-t4"], total_memory=2 * GIB), tmp_path) as shell:
        report = fork_server.run([PEER, *MENTIONED["peer benchmark"].split()[1:]], 1500, env=shell.environment).stdout
        # This check limits a time, which an emulated card can measure but not meet.
        assert re.search(r"exchanges of gpt-nano .* of the training time: \d", report), report
        assert set(re.findall(r"\| ([^|]+) \| fail \|", report)) <= {"exchanges of gpt-nano"}, report
        assert "swarm on twin and twin:1 | pass" in report, report


@pytest.mark.realtime
def test_the_library_script_trains_on_an_amd_card(tmp_path: Path) -> None:
    stand_ins = {
        "rounds=20, round_seconds=5": "rounds=2, round_seconds=0.1",
        "home=": "lan=False, home=",
        "Linear(16, 1)": "Linear(16, 1, device='twin')",
        "randn(256, 16)": "randn(256, 16, device='twin')",
        "randn(256, 1)": "randn(256, 1, device='twin')",
    }
    with shell_on("amd", tmp_path) as shell:
        run_section(shell, "Wrap your own loop", stand_ins)
        shell.run(Step(MENTIONED["peer exec python train.py"]))
        assert re.search(r"Radeon.* in float16", shell.run(Step(MENTIONED["peer doctor"])))
        assert shell.events("my-net", "stop")[0]["reason"] == "finished"
