"""The commands and files of the tutorial work in the order shown. tests/gpu/test_readme.py runs those of the README."""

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
    """Replace the model in a page's manifests. The test of `peer swarm` trains the real one."""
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
def test_the_script_of_the_readme_and_the_example_of_the_package_work_on_a_cpu(tmp_path: Path) -> None:
    (script,) = (step.text for step in steps((ROOT / "README.md").read_text()) if step.file == "train.py")
    example = textwrap.dedent(re.findall(r"(?s)```python\n(.*)```", str(peer.__doc__))[0])
    program = (script + example.replace("my-net", "other-net")).replace("home=", "lan=False, home=")
    program = re.sub(r"rounds=\d+, round_seconds=\d+", "rounds=2, round_seconds=0.1", program)
    with closing(Shell(tmp_path)) as shell:
        shell.environment["HOME"] = str(tmp_path)
        shell.run(Step(file="train.py", text=program))
        shell.run(Step("python train.py"))
    assert all(any((tmp_path / home / "checkpoints").iterdir()) for home in ("my-net", "other-net"))
