"""Keeps a home that has trained on a GPU from going on with the CPU, by waiting until the GPU works again."""

import logging
import subprocess
import sys
import time
from dataclasses import replace

from peer.errors import ConfigError
from peer.lm.daemon.config import Config
from peer.lm.device import explain_disabled_gpus
from peer.system import event_log
from peer.system.home import Home
from peer.system.progress import activity, log_progress
from peer.system.torch_builds import advise_on_failing_driver

FIRST_RETRY_S, MAX_RETRY_S = 2.0, 60.0
PROBE_TIMEOUT_S = 300.0

USE_CPU = "To train on the CPU instead, which is far slower, add --device cpu"

_PROBE = "from peer.lm.device import find_gpu_problem; print(find_gpu_problem())"

logger = logging.getLogger(__name__)


def needs_gpu(config: Config) -> bool:
    """Return whether the home has ever trained on a GPU, unless the user has chosen another kind of device."""
    if not config.device.startswith(("auto", "cuda")):
        return False
    # The last start alone does not tell, because release 0.9 has fallen back to the CPU without asking.
    events = event_log.read_history(Home(config.home).events)
    starts = (each.get("status", each) for each in events if each["event"] in ("start", "snapshot"))
    return any(str(each.get("device")).startswith("cuda") for each in starts)


def wait_for_gpu(config: Config) -> Config:
    """If the peer `needs_gpu`, wait until one works, and return settings that cannot fall back to the CPU.

    This process must not have used CUDA yet, since a failure to start it is final, and since the driver cannot be
    reloaded while a process uses it.

    Raises:
        ConfigError: If this process could not use a GPU even if it worked.
    """
    if not needs_gpu(config):
        return config
    if problem := explain_disabled_gpus():
        raise ConfigError(f"this home has trained on a GPU, but {problem}. {USE_CPU}")
    retry_s = FIRST_RETRY_S
    with activity("checking the GPU"):
        while problem := _probe_gpu():
            line = f"waiting for the GPU, which has worked before: {problem}. {USE_CPU}"
            if retry_s == FIRST_RETRY_S:  # A progress line, which `peer status` shows, may be printed late.
                logger.warning("%s", line)
            else:
                log_progress("gpu", line)
            with activity(""):
                time.sleep(retry_s)
            retry_s = min(2 * retry_s, MAX_RETRY_S)
    return replace(config, device="cuda") if config.device == "auto" else config


def _probe_gpu() -> str:
    """Return the result of `find_gpu_problem` in a new process."""
    command = [sys.executable, "-P", "-c", _PROBE]
    try:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=PROBE_TIMEOUT_S, check=True
        )
    except subprocess.SubprocessError:
        return f"a test of it hangs or crashes; {advise_on_failing_driver()}"
    return done.stdout.splitlines()[-1]
