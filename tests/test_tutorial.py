"""The commands and files of the README and the tutorial work in the order shown."""

from __future__ import annotations

import re
import subprocess
import textwrap
from contextlib import closing
from pathlib import Path

import pytest

import peer
from tests.support.process_swarm import tiny_config
from tests.support.shell import Shell, Step, steps

ROOT = Path(__file__).parents[1]
TUTORIAL = ROOT / "docs" / "tutorial.md"
INSTALL = ['make swarm ARGS="--peers 2 --rounds 2"', "source .venv/bin/activate"]


def with_tiny_model(page: str) -> str:
    """Replace the model in a page's manifests. The test of the README trains the real one."""
    return page.replace('model = "gpt-nano"', f"model = '{tiny_config(128)}'")


@pytest.mark.realtime
def test_tutorial_commands_work_in_order(tmp_path: Path) -> None:
    others = [step for step in steps(with_tiny_model(TUTORIAL.read_text())) if step.command not in INSTALL]
    assert len(others) > 15
    with closing(Shell(tmp_path)) as shell:
        outputs = {step.command or step.file: shell.run(step) for step in others}

        def output(beginning: str) -> str:
            return next(text for command, text in outputs.items() if command.startswith(beginning))

        assert "is running" in output("peer status")
        assert "divergence" in output("peer status") and "divergence" in output("peer top")
        assert output("tail").count("\n") == 2 and "peerloom_loss" in output("curl")
        assert "bits per byte" in output("peer eval")
        assert "the current model of peer" in output("peer export our-model")
        assert output("python talk.py").startswith("Call me ")
        shell.wait_for_output("cat", "stopped (finished)")
        shell.stop_peers()


def test_the_install_command_starts_the_swarm_that_the_tutorial_describes() -> None:
    assert [step.command for step in steps(TUTORIAL.read_text())][: len(INSTALL)] == INSTALL
    command = ["bash", "-c", f"{INSTALL[0]} --dry-run"]
    planned = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    assert "peer swarm --peers 2 --rounds 2" in planned.stdout


@pytest.mark.realtime
def test_every_command_of_the_readme_and_the_package_example_work(tmp_path: Path) -> None:
    # CI runs the targets of make, test_install_script.py runs the installer, and tests/compose runs the containers.
    readme = re.sub(r"(?m)^\$ (make|docker|sh install\.sh) .*\n", "", (ROOT / "README.md").read_text())
    stand_ins = {
        "$ peer doctor": "$ peer doctor --model gpt-nano",
        "$ peer swarm": "$ peer swarm --peers 1 --rounds 1",
        "gpt-125m": "gpt-nano",
        "hf:HuggingFaceTB/SmolLM2-135M-Instruct": "our-model",
    }
    for original, stand_in in stand_ins.items():
        readme = readme.replace(original, stand_in)
    readme += (
        textwrap.dedent(re.findall(r"(?s) +```python.*```", str(peer.__doc__))[0])
        .replace("python\n", "python\n# package.py\nfrom train import *\n")
        .replace("my-net", "other-net")
    )
    readme = re.sub(r"rounds=\d+, round_seconds=\d+", "rounds=2, round_seconds=0.1", readme)
    sections = {text.partition("\n")[0]: text for text in readme.replace("home=", "lan=False, home=").split("\n## ")}
    homes = {"Train with friends": "ann", "Join a run": "ben"}
    (tmp_path / "chats.jsonl").write_text('{"prompt": "What is 6 times 7?", "completion": "42"}\n' * 300)
    with closing(Shell(tmp_path)) as shell:
        shell.environment |= {"HOME": str(tmp_path), "HF_ASSETS_CACHE": str(tmp_path / "assets")}
        output = ""
        for heading in homes | sections:  # a run must be started before it can be joined
            for step in steps(sections[heading]):
                home = f" --home {homes[heading]}" if heading in homes else ""
                output += shell.run(Step(step.command.partition(" #")[0] + home, step.file, step.text))
            if heading != "Train with friends":
                shell.stop_peers()
        shell.run(Step("python package.py"))
    assert re.search(r"\n  The.{20}", output) and "peer doctor" in output  # the end of `peer swarm`
    assert (tmp_path / "my-adapter" / "adapter_config.json").exists()
    assert all(any((tmp_path / home / "checkpoints").iterdir()) for home in ("my-net", "other-net"))
