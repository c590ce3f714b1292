"""`peer exec` explains a program that it cannot run."""

import pytest
from click.testing import CliRunner

from peer.cli.exec import command
from peer.errors import ConfigError


@pytest.mark.parametrize(
    ("program", "advice"), [("my s.py", "peer exec python 'my s.py' --fast"), ("no-such-program", "PACKAGE")]
)
def test_a_script_needs_python_and_a_program_needs_its_package(program: str, advice: str) -> None:
    error = CliRunner().invoke(command, [program, "--fast"]).exception
    assert isinstance(error, ConfigError) and advice in str(error)
