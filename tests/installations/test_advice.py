"""Every command that a guide or a message advises can be typed after install.sh, which puts only `peer` on the PATH."""

import ast
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from peer.cli.main import COMMANDS
from tests.support.markdown import ROOT

SCRIPTS = {each.name: each.dist.name for each in metadata.entry_points(group="console_scripts") if each.dist}
"""The package of each program in the development environment, which has all optional packages."""

HIDDEN = ({*SCRIPTS} | {"python", "pip", "pip3", "uv", "huggingface-cli"}) - {"peer"}
"""Programs that a volunteer's PATH lacks, or that belong to another Python there."""

OWN_ENVIRONMENT = {
    "tutorial.md",
    "cli.md",  # Its help texts are checked in cli/.
    "installing.md#Your own environment",
    "installing.md#What has been tried",
    "clusters.md#With your own script",
    "clusters.md#Your own script",
}
"""Pages and sections for readers who have activated an environment of their own."""

PEER = Path(sys.executable).with_name("peer")


def commands_of_guide(text: str) -> Iterator[str]:
    """Yield the lines of code blocks and the inline code of Markdown text, split at the shell's operators."""
    lines = re.findall(r"(?m)^(?: {4,}(?:\$ )?|\$ )(\S.*)", text)
    inline = re.findall(r"`([^`]+)`", re.sub(r"(?ms)^```.*?^```", "", text))
    for code in (*lines, *inline):
        yield from re.split(r" (?:&&|\|) ", " ".join(code.split()))


def commands_of_messages(source: str) -> Iterator[str]:
    """Yield what follows a colon, a backtick or "see" in the strings of a module, except for its docstrings."""
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    for node in nodes:
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings:
            yield from re.findall(r"(?:: +|`|\bsee |\brun )(?=([a-z][\w-]* [^`\n]*))", node.value)
        elif isinstance(node, ast.Call) and ast.unparse(node.func) == "program_command":
            yield " ".join(["peer exec", *(str(each.value) for each in node.args if isinstance(each, ast.Constant))])


def find_advice() -> Iterator[tuple[str, str]]:
    """Yield each command with the name of its file."""
    for path in (ROOT / "README.md", *ROOT.glob("docs/*.md")):
        for section in re.split(r"(?m)^##+ ", path.read_text()):
            heading = section.partition("\n")[0]
            if not {path.name, f"{path.name}#{heading}"} & OWN_ENVIRONMENT:
                yield from ((path.name, command) for command in commands_of_guide(section))
    for path in (*ROOT.glob("peer/**/*.py"), *ROOT.glob("cli/*.py")):
        yield from ((path.name, command) for command in commands_of_messages(path.read_text()))


@pytest.fixture(scope="module")
def advice() -> list[tuple[str, str]]:
    return list(find_advice())


def is_hidden(command: str) -> bool:
    program, *arguments = command.split() or [""]
    return program in HIDDEN and bool(arguments)


def test_no_advice_needs_a_program_that_is_not_on_the_path(advice: list[tuple[str, str]]) -> None:
    assert [each for each in advice if is_hidden(each[1])] == []


def test_such_advice_would_be_noticed() -> None:
    for guide in ("Run `hf auth\nlogin`.", "\n    pip install a", "```\n$ cd a && torchrun a.py\n```"):
        assert any(map(is_hidden, commands_of_guide(guide))), guide
    for source in ('x = "log in with `hf auth login`"', 'x = f"{x}; upload them with: wandb sync"'):
        assert any(map(is_hidden, commands_of_messages(source))), source


def test_peer_exec_is_advised_only_for_programs_that_are_installed(advice: list[tuple[str, str]]) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    required = {Requirement(each).name for each in project["dependencies"]}
    assert "exec" in COMMANDS and "--with pip" in (ROOT / "install.sh").read_text()
    programs = [(page, found[1]) for page, command in advice if (found := re.match(r"peer exec ([a-z]\S*)", command))]
    assert {"hf", "pip"} <= {program for _, program in programs}
    for page, program in programs:
        if program not in ("python", "pip"):
            package = SCRIPTS[program].replace("_", "-")
            is_added = any(
                name == page and re.match(rf"peer exec pip install \W?{package}", each) for name, each in advice
            )
            assert package in required or is_added or page == "trackers.py", (page, program)  # It has imported wandb.


@pytest.mark.slow
def test_peer_exec_needs_nothing_on_the_path_and_passes_options_and_the_status_on(tmp_path: Path) -> None:
    def run(*arguments: str) -> subprocess.CompletedProcess[str]:
        environment = {"PATH": str(tmp_path), "HOME": str(tmp_path), "HF_HUB_OFFLINE": "1"}
        return subprocess.run([PEER, "exec", *arguments], env=environment, capture_output=True, text=True)

    assert "--token" in run("hf", "auth", "login", "--help").stdout
    done = run("python", "-c", "import sys; print(sys.prefix, sys.argv[1:]); sys.exit(7)", "-h", "--", "a b")
    assert (done.returncode, done.stdout) == (7, f"{sys.prefix} ['-h', '--', 'a b']\n")
    missing = run("no-such-program")
    assert missing.returncode == 1 and "pip install" in missing.stderr
