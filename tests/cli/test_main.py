"""cli/main.py, join.py and bootstrap.py: imports, usage errors, exit status, daemon output, the bootstrap node."""

import asyncio
import errno
import io
import json
import math
import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from docs.cli import reference
from peer import __version__, events
from peer.cli.join import Printer, describe
from peer.cli.main import COMMANDS, limit_openmp_spinning, main
from peer.errors import ConfigError, Unreachable
from peer.system.home import Home
from tests.support.process_swarm import PEER, children, gone
from tests.support.sample_events import ALARM, ROLLED_BACK, ROUND, START, STOP, SYNCED, VALIDATED, write_log

ROOT = Path(__file__).parents[2]
KEY = "12D3KooWP9TBWwJ4zU7iGMT7ZwaFK8MoTgYqcCLtKdFumW6AfJ2Z"


def run(*arguments: str) -> int:
    with pytest.raises(SystemExit) as caught:
        main(list(arguments))
    return int(caught.value.code or 0)


# ------------------------------------------------------------------ before a command runs


def test_user_openmp_wait_settings_are_kept() -> None:
    for given in ({"GOMP_SPINCOUNT": "7"}, {"OMP_WAIT_POLICY": "ACTIVE"}):
        environment = dict(given)
        limit_openmp_spinning(environment)
        assert environment == given


def test_openmp_spin_count_is_set_before_torch_is_imported() -> None:
    script = (
        "import os, sys\n"
        "from peer.cli.main import main\n"
        "assert 'torch' not in sys.modules\n"
        "try: main(['--version'])\n"
        "except SystemExit: print(os.environ['GOMP_SPINCOUNT'])\n"
    )
    environment = {key: value for key, value in os.environ.items() if not key.startswith(("GOMP_", "OMP_"))}
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, env=environment)
    assert done.stdout == f"peer {__version__}\n1000\n"


def test_interrupt_during_import_exits_quietly() -> None:
    script = (
        "import os, signal\n"
        "signal.signal(signal.SIGINT, signal.default_int_handler)  # also if these tests run in the background\n"
        "import peer.cli.__main__\n"
        "os.kill(os.getpid(), signal.SIGINT)\n"
        "print('went on')\n"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert (done.returncode, done.stdout, done.stderr) == (-signal.SIGINT, "", "")


def test_unencodable_characters_are_escaped() -> None:
    script = "from peer.cli import main\ntry: main.main(['--version'])\nexcept SystemExit: print('\\u6f22')"
    environment = {**os.environ, "PYTHONIOENCODING": "ascii:strict"}
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, env=environment)
    assert done.stdout.splitlines()[1:] == ["\\u6f22"], done.stderr


HELP = [*([name, "--help"] for name in COMMANDS), ["simulate", "compare", "--help"]]
INVALID = [["simulate", "--peers", "x"], ["join", "--port", "-1"], ["bootstrap", "--port", "-1"]]


@pytest.mark.parametrize(
    "calls", [[["status"]], pytest.param([*HELP, *INVALID, ["top"]], marks=pytest.mark.slow)], ids=["status", "others"]
)
def test_quick_commands_import_no_large_library(
    calls: list[list[str]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    write_log(Home(tmp_path / ".peerloom"), START, STOP)
    code = (
        "import sys\nfrom peer.cli.main import main\n"
        f"for arguments in {calls!r}:\n"
        "    try: main(arguments)\n"
        "    except SystemExit: pass\n"
        "print(sorted({'torch', 'transformers', 'hivemind', 'grpc', 'numpy', 'matplotlib'} & set(sys.modules)))"
    )
    done = subprocess.run([sys.executable, "-P", "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.splitlines()[-1] == "[]"


@pytest.mark.parametrize(
    "arguments",
    [["join"], pytest.param(["doctor"], marks=pytest.mark.slow), pytest.param(["swarm"], marks=pytest.mark.slow)],
    ids=str,
)
def test_a_slow_command_writes_to_a_pipe_before_it_imports_torch(arguments: list[str], tmp_path: Path) -> None:
    script = (
        "import os, sys\n"
        "sys.addaudithook(lambda event, values: event == 'import' and values[0] == 'torch' and os._exit(42))\n"
        "from peer.cli.main import main\n"
        "main()"
    )
    command = [sys.executable, "-P", "-c", script, *arguments, "--home", str(tmp_path / "home")]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 42
    assert "loading torch" in done.stdout + done.stderr


def test_the_help_of_join_fits_a_screen_and_leads_to_all_options(capsys: pytest.CaptureFixture[str]) -> None:
    assert run("join", "-h") == 0
    brief = capsys.readouterr().out
    assert len(brief.splitlines()) <= 30 and "--max-upload" in brief and "--help-all" in brief and "--lora" not in brief
    assert run("join", "--help-all") == 0
    assert "--lora" in capsys.readouterr().out


def test_the_reference_matches_the_current_help() -> None:
    assert (ROOT / "docs" / "cli.md").read_text() == reference(), "run: make docs"


# ------------------------------------------------------------------ usage errors

MISTAKES: list[tuple[Sequence[str], int, str]] = [
    (["jion"], 2, r"No such command 'jion' \(did you mean 'join'\?\)"),
    (["xyz"], 2, r"No such command 'xyz'\. "),
    (["join", "--prot", "1"], 2, r"No such option:? '?--prot'?.*--port"),
    (["join", ""], 1, "the link is empty; check"),
    (["join", "--home", ""], 1, "--home is empty; check"),
    (["join", "--data", "a.txt", "--data", ""], 1, "--data is empty; check"),
    (["join", "now"], 1, "link: 'now' is not a join link"),
    (["join", "--data", "a.txt", "/etc/passwd"], 2, r"'/etc/passwd' is a file, not a join link; quote glob"),
    (["join", "--max-upload", "20"], 1, "max_upload: '20' is not a rate; specify bit/s with a unit"),
    (["bootstrap", "--announce", "0.0.0.0"], 1, "'0.0.0.0'"),
    (["simulate", "--algorithm", "diloko"], 2, "'diloko' is not one of 'peerloom'"),
    (["simulate", "comprae", "g.toml"], 2, r"No such command 'comprae'"),
    (["simulate", "--peers", "4", "compare", "g.toml"], 2, "'--peers' does not apply to 'compare'; omit it"),
    (["simulate", "--links", "none.toml"], 1, "cannot read '.*none.toml'"),
    (["simulate", "--churn", "1.5"], 1, "churn must be a probability"),
    (["simulate", "--data", "nowhere.txt"], 1, "data '.*nowhere.txt' does not exist"),
    (["simulate", "compare", "none.toml"], 1, "cannot read 'none.toml'"),
]


@pytest.mark.parametrize(("arguments", "status", "sentence"), MISTAKES, ids=lambda value: str(value)[:40])
def test_usage_error_prints_one_sentence_and_creates_no_files(
    arguments: list[str],
    status: int,
    sentence: str,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    assert run(*arguments) == status
    out, err = capsys.readouterr()
    assert out == ""
    assert re.fullmatch(rf"peer: .*{sentence}.*\n", err)
    assert list(tmp_path.iterdir()) == []


def test_peer_without_a_command_prints_help_and_fails(capsys: pytest.CaptureFixture[str]) -> None:
    assert run() == 2
    assert "For volunteers:" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("error", "status", "message"),
    [
        (ConfigError("give another one"), 1, "peer: give another one\n"),
        (Unreachable("no answer"), 75, "peer: no answer\n"),
        (OSError(errno.ENOSPC, "No space left on device"), 75, "peer: the disk is full"),  # A service restarts.
        (OSError(errno.EBADF, "Bad file descriptor"), 70, "Traceback (most recent call last):\n"),
        (ZeroDivisionError(), 70, "Traceback (most recent call last):\n"),
        (KeyboardInterrupt(), 130, ""),
    ],
    ids=["configuration", "unreachable", "full disk", "other system error", "fault", "interrupt"],
)
def test_exit_status_depends_on_the_error_type(
    error: BaseException, status: int, message: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: Any) -> None:
        raise error

    monkeypatch.setattr("peer.lm.daemon.config.Config.load", fail)
    assert run("join") == status
    assert capsys.readouterr().err.startswith(message)


def test_a_missing_temporary_folder_is_reported_with_advice(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", None)
    monkeypatch.setattr(tempfile, "_candidate_tempdir_list", lambda: ["/proc"])
    monkeypatch.setattr("peer.lm.daemon.config.Config.load", lambda *_: tempfile.gettempdir())
    assert run("join") == 1
    assert "TMPDIR" in capsys.readouterr().err


# ------------------------------------------------------------------ daemon output

PEER_ID = "ab12cd34" * 8


@pytest.mark.parametrize(
    "event", [START, ROUND, replace(ROUND, loss=math.nan), VALIDATED, ROLLED_BACK, ALARM, SYNCED, STOP]
)
def test_an_event_is_printed_as_one_line(event: events.Event) -> None:
    assert len((describe(events.record(event, 0.0)) or "").splitlines()) == 1


@pytest.mark.parametrize(
    ("event", "code"),
    [
        *((replace(START, how=how), how) for how in ("fresh", "fresh-alone", "resumed", "caught-up")),
        (events.Alarm("waiting", True, "waiting for 1 more peer"), "alarm"),
        (events.Alarm("waiting", False, "training begins"), "alarm"),
        (STOP, "signal"),
    ],
)
def test_internal_codes_are_not_printed(event: events.Event, code: str) -> None:
    line = describe(events.record(event, 0.0))
    assert line and code not in line


def test_repeated_partner_failures_are_printed_once_until_an_exchange_succeeds() -> None:
    out = io.StringIO()
    printer = Printer(out)
    failed = events.record(events.Skip(PEER_ID, "failed", "unreachable", "no answer"), 0.0)
    for record in (failed, failed, failed, {"event": "exchange", "partner": PEER_ID}, failed):
        printer.event(record)
    printer.event(events.record(events.Skip("ef56" * 16, "failed", "lost", "it broke"), 0.0))
    printer.json(failed)
    *sentences, printed = out.getvalue().splitlines()
    assert sentences == [
        "exchange with ab12cd34 failed: no answer",
        "exchange with ab12cd34 failed: no answer",
        "exchange with ef56ef56 failed: it broke",
    ]
    assert json.loads(printed) == failed


def test_printing_to_a_closed_pipe_does_not_raise() -> None:
    reading, writing = os.pipe()
    os.close(reading)
    out = open(writing, "w")  # noqa: SIM115  closing it fails
    printer = Printer(out)
    for _ in range(3):
        printer.print("not read")
    with pytest.raises(BrokenPipeError):
        out.close()


# ------------------------------------------------------------------ the bootstrap node


@asynccontextmanager
async def bootstrap(home: Path, *arguments: str) -> AsyncIterator[tuple[asyncio.subprocess.Process, str]]:
    """Start a node, and yield its process and startup output."""
    process = await asyncio.create_subprocess_exec(
        PEER, "bootstrap", "--home", home, *arguments, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE
    )
    assert process.stdout is not None
    try:
        async with asyncio.timeout(60):
            output = await process.stdout.readuntil(KEY[:8].encode()) + await process.stdout.readline()
            yield process, output.decode()
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


@pytest.mark.realtime
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGKILL])
async def test_a_bootstrap_node_prints_how_to_join_and_leaves_no_process(number: int, tmp_path: Path) -> None:
    async with bootstrap(tmp_path / "home", "--port", "0") as (process, output):
        command = (
            r"^  peer join --model gpt-125m --bootstrap /ip4/[\d.]+/tcp/\d+/p2p/12D3KooW\w{44}( --bootstrap \S+)?$"
        )
        assert re.search(command, output, re.MULTILINE)
        assert "libtorch" not in Path(f"/proc/{process.pid}/maps").read_text()
        below = children(process.pid)
        process.send_signal(number)
        _, err = await process.communicate()
        assert number == signal.SIGKILL or (process.returncode, err) == (0, b"")
        while not gone(below):
            await asyncio.sleep(0.05)


@pytest.mark.realtime
async def test_a_bootstrap_node_keeps_its_address_and_locks_its_home(tmp_path: Path) -> None:
    home = tmp_path / "home"
    async with bootstrap(home, "--port", "0") as (process, output):
        address = re.search(r"/ip4/\S+", output)
        assert address is not None
        port = address[0].split("/")[4]
        for arguments, sentence in [
            (("--home", home), rb"peer: home '.*' is in use by the daemon with process id \d+"),
            (("--home", tmp_path / "other", "--port", port), rb"peer: cannot .*port \d+.*--port"),
        ]:
            second = await asyncio.create_subprocess_exec(
                PEER, "bootstrap", *arguments, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE
            )
            _, err = await second.communicate()
            assert second.returncode == 1
            assert re.match(sentence, err.splitlines()[-1])
        process.terminate()
        await process.wait()
    async with bootstrap(home, "--port", port) as (_, output):
        assert address[0] in output
