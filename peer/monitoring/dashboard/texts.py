"""Generate text for the dashboard, including the periodic samples that are saved in the home folder.

Each prompt runs in a separate `peer generate` process, so the web server does not need to load torch or the model.
"""

import asyncio
import json
import os
import sys
import time
from asyncio.subprocess import PIPE
from collections.abc import AsyncGenerator
from contextlib import suppress
from typing import Any

from peer.errors import Unreachable
from peer.system import files
from peer.system.home import Home
from peer.system.subprocesses import GRACE_S, core_count

IDLE_TIMEOUT_S = 600.0
"""Maximum time to wait for output, in seconds.

The timeout is long because loading a large model during training can take minutes.
"""

SAMPLE_PROMPT = "Once upon a time,"
SAMPLE_OPTIONS = ("--tokens", "150", "--seed", "1")
MAX_SAMPLES = 48

CPU_SHARE = 0.004
"""Maximum fraction of the machine's total CPU time that may be spent generating samples."""

TEXT_NICE, SAMPLE_NICE = 10, 19
"""Nice levels of the generation process.

Interactive requests use `TEXT_NICE`, which matches the priority of training. Background samples use `SAMPLE_NICE`.
"""


async def generate(home: Home, prompt: str, *options: str, nice: int = TEXT_NICE) -> AsyncGenerator[bytes]:
    """Yield the UTF-8 output of `peer generate` as it is printed. Closing the generator kills the process.

    Raises:
        Unreachable: If the process fails or times out.
    """
    command = (sys.executable, "-P", "-m", "peer.cli", "generate", "--home", str(home.path), *options)
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONIOENCODING": "utf-8"}
    process = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE, stderr=PIPE, env=environment)
    assert process.stdin is not None and process.stdout is not None
    try:
        with suppress(OSError):  # this call can fail if the process already has a lower priority
            os.setpriority(os.PRIO_PROCESS, process.pid, nice)
        process.stdin.write(prompt.encode() + b"\n")
        process.stdin.close()
        while output := await asyncio.wait_for(process.stdout.read(4096), IDLE_TIMEOUT_S):
            yield output
        _, errors = await asyncio.wait_for(process.communicate(), IDLE_TIMEOUT_S)
        if process.returncode:
            reason = errors.decode(errors="replace").strip().rpartition("\n")[2].removeprefix("peer: ")
            is_killed = process.returncode < 0 or not reason
            raise Unreachable("the text generation process was killed; try again" if is_killed else reason)
    except TimeoutError:
        raise Unreachable("text generation timed out; try again") from None
    finally:
        with suppress(ProcessLookupError, TimeoutError):
            process.kill()
            await asyncio.wait_for(process.wait(), GRACE_S)


class Samples:
    """Stores completions of the same prompt from different rounds in HOME/samples.json.

    Attributes:
        all: The samples, oldest first. Each sample is a dictionary with the keys `round` and `text`.
    """

    def __init__(self, home: Home) -> None:
        self._home = home
        self._next_s = 0.0
        self.all: list[dict[str, Any]] = []
        with suppress(OSError, ValueError, LookupError, TypeError):
            self.all = [
                {"round": each["round"], "text": each["text"]} for each in json.loads(home.samples.read_bytes())
            ]

    async def update(self, round: int | None) -> None:
        """Generate a sample from the latest checkpoint.

        This method does nothing if the checkpoint already has a sample, or if generating a sample now would exceed the
        CPU budget set by `CPU_SHARE`.
        """
        if round is None or (self.all and self.all[-1]["round"] == round) or time.monotonic() < self._next_s:
            return
        before_s = _children_cpu_s()
        with suppress(Unreachable, OSError):  # a failed attempt is retried later
            output = [part async for part in generate(self._home, SAMPLE_PROMPT, *SAMPLE_OPTIONS, nice=SAMPLE_NICE)]
            text = b"".join(output).decode().removeprefix(SAMPLE_PROMPT).removesuffix("\n")
            self.all = [*(each for each in self.all if each["round"] < round), {"round": round, "text": text}]
            if len(self.all) > MAX_SAMPLES:
                del self.all[most_redundant([each["round"] for each in self.all])]
            files.write_atomically(self._home.samples, json.dumps(self.all).encode(), lasting=False)
        self._next_s = time.monotonic() + (_children_cpu_s() - before_s) / core_count() / CPU_SHARE


def most_redundant(rounds: list[int]) -> int:
    """Return the index of the sample to discard.

    This function selects the sample whose removal leaves the smallest gap between round numbers on a logarithmic scale.
    As a result, more samples are kept from early rounds.
    """
    return min(range(1, len(rounds) - 1), key=lambda at: rounds[at + 1] / max(1, rounds[at - 1]))


def _children_cpu_s() -> float:
    return os.times().children_user + os.times().children_system
