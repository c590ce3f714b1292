"""Runs and evaluates a local swarm, in which a bootstrap node and several daemons run as separate processes.

The processes are started with the same commands as in a real deployment and are monitored only through their event
logs and checkpoints.
"""

import math
import signal
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from importlib.resources import files
from pathlib import Path

import numpy as np
import torch

from peer.errors import ConfigError, PeerError, Unreachable
from peer.lm.daemon.config import Config
from peer.lm.daemon.run_choice import choose_run
from peer.lm.daemon.run_data import pin_corpus, plan_length
from peer.lm.data import source
from peer.lm.data.loader import SourceLoader
from peer.lm.data.sampler import Tokens
from peer.lm.device import choose_device
from peer.lm.manifest import Manifest
from peer.lm.models import hub
from peer.lm.training.evaluation import COMPARED_TOKENS, MIN_WINDOWS, PeerLoss, measure_losses
from peer.monitoring.status import Status, update
from peer.net.addresses import LOOPBACK
from peer.replica.checkpoints import checkpoint
from peer.replica.state import Tensors
from peer.system.event_log import Tail
from peer.system.home import Home
from peer.system.progress import activity, log_progress
from peer.system.signals import Interrupts
from peer.system.subprocesses import ChildProcess, ChildProcesses, core_count
from peer.system.units import counted

MAX_PEERS = 256
BOOTSTRAP_TIMEOUT_S = 60.0
POLL_S = 0.2

STARTING_PER_CORE = 4
"""Maximum number of daemons per CPU core that may start concurrently.

If more daemons start at once, their DHT nodes time out while waiting for CPU time.
"""


DEMO = Path(str(files("peer.lm") / "presets" / "swarm-demo.toml"))


def swarm_manifest(
    model: str,
    peers: int,
    rounds: int | None = None,
    data: tuple[str, ...] = (),
    seed: int | None = None,
    file: Path | None = None,
    init: Path | None = None,
) -> Manifest:
    """Build the manifest for a local swarm from a file or a preset.

    The other arguments override the values in the file or preset. If none of `model`, `file` and `init` is given,
    `DEMO` is used.

    Raises:
        ConfigError: If an argument is invalid.
    """
    if not 1 <= peers <= MAX_PEERS:
        raise ConfigError(f"the number of peers must be between 1 and {MAX_PEERS}, but got {peers}")
    run = choose_run(Config(run=file if file or model or init else DEMO, model=model, init=init))
    if run.is_pretrained and init is None:
        raise ConfigError("this run starts from pretrained weights; specify their folder with --init")
    if file is None and any(each.dataset for each in source.parse(run.data.corpus)):
        # Use datasets from the Hub only if the user explicitly requests them.
        run, data = run.with_bundled_text(), data or (source.BUILT_IN,)
    sources = tuple(map(source.absolute, data or run.data.corpus))
    if rounds is None:
        with tempfile.TemporaryDirectory() as cache:
            run = plan_length(Config(run=file, data=data), run, sources, Path(cache))
    else:
        run = replace(run, tokens=None, epochs=None)
    return replace(
        run.unsigned(),
        name=f"swarm-{run.name}"[:64],
        rounds=run.rounds if rounds is None else rounds,
        schedule=run.schedule.stretched((rounds or run.rounds) / run.rounds),
        seed=run.seed if seed is None else seed,
        shards=max(run.shards, peers),
        peers=run.peers and min(run.peers, peers),  # Do not wait for more peers than are started.
        data=replace(run.data, corpus=sources),
    ).check()


class LocalPeer:
    """One daemon of a local swarm."""

    def __init__(self, child: ChildProcess) -> None:
        self.child = child
        self.home = Home(child.log.parent)
        self.status = Status()
        self.name = self.home.path.name
        self._log = Tail(self.home.events)

    @property
    def is_running(self) -> bool:
        """Whether the process is alive."""
        return self.child.process.poll() is None

    def poll(self) -> None:
        """Update `status` from new events and log each round."""
        for record in self._log.new():
            status = self.status = update(self.status, record)
            if record["event"] == "round":
                progress = f"round {status.round}/{status.rounds or '?'}, loss {status.loss or math.nan:.3f}"
                log_progress(self.name, f"{self.name}: {progress}, {counted(status.exchanges, 'exchange')}")


@dataclass(frozen=True)
class LocalSwarmReport:
    """Results of a local swarm.

    Attributes:
        peers: The daemons that were started.
        assessment: Validation losses, in the order of `peers`.
        failures: An error message for each process that failed.
    """

    peers: list[LocalPeer]
    assessment: PeerLoss
    failures: list[str]

    @property
    def successful(self) -> bool:
        """Whether every daemon completed all rounds."""
        reasons = {peer.status.stopped and peer.status.stopped.reason for peer in self.peers}
        return not self.failures and reasons == {"finished"}


@activity("running the peers")
def run_swarm(
    run: Manifest,
    peers: int,
    folder: Path,
    on_poll: Callable[[Sequence[LocalPeer]], None] = lambda peers: None,
    init: Path | None = None,
    device: str = "auto",
) -> LocalSwarmReport:
    """Train a model with several local daemons and evaluate the result. Ctrl-C ends the training early.

    No child process outlives this call, even if this process is killed.

    Args:
        run: The run's manifest.
        peers: Number of daemons.
        folder: Folder in which to store the manifest and the peers' home directories. If the folder already exists, it
            must be empty.
        on_poll: Callback that is invoked several times per second. It receives the peers started so far.
        init: Folder that contains the run's initial weights, if any.
        device: Device used by all daemons and for evaluation.

    Raises:
        ConfigError: If an argument is invalid. Arguments are checked before any process starts.
        Unreachable: If the bootstrap node does not start.
    """
    chosen = choose_device(device)
    heldout = heldout_tokens(run)
    if folder.is_dir() and any(folder.iterdir()):
        raise ConfigError(f"folder '{folder}' is not empty; specify a new folder with --home")
    Home(folder).create()
    manifest = folder / "run.toml"
    manifest.write_text(run.to_toml(), encoding="utf-8")
    sources = run.data.corpus
    run = pin_corpus(run)  # Pin the corpus, as each daemon does when it loads the manifest.
    started: list[LocalPeer] = []
    threads = max(1, core_count() // peers)
    with Interrupts() as interrupts, ChildProcesses(folder, threads) as children:
        bootstrap = children.start("bootstrap", "bootstrap", "--port", "0", "--listen", LOOPBACK)
        address = _bootstrap_address(bootstrap, interrupts)
        arguments = ["--run", str(manifest), "--bootstrap", address, *_join_options(sources, init, device)]
        while not interrupts.count and (len(started) < peers or any(peer.is_running for peer in started)):
            starting = sum(peer.is_running and not peer.status.started for peer in started)
            if len(started) < peers and starting < STARTING_PER_CORE * core_count():
                started.append(LocalPeer(children.start(f"peer-{len(started) + 1}", "join", *arguments)))
            for peer in started:
                peer.poll()
            on_poll(started)
            time.sleep(POLL_S)
        children.stop([peer.child for peer in started])
    failures = []
    for peer in started:
        peer.poll()
        if (status := peer.child.process.returncode) not in (0, -signal.SIGTERM):
            failures.append(f"{peer.name} failed with exit status {status}{peer.child.log_tail()}")
    torch.set_num_threads(threads)  # Limit the thread count, because using all cores is much slower on a busy machine.
    with activity("evaluating the peers' models"):
        return LocalSwarmReport(started, measure_losses(run, heldout, _weights(run, started), chosen, init), failures)


def _join_options(sources: Sequence[str], init: Path | None, device: str) -> list[str]:
    # Disable compilation, because all daemons would compile the model at the same time.
    options = ["--listen", LOOPBACK, "--device", device, "--no-compile"]
    if any(each.dataset for each in source.parse(sources)):  # They may be private, and the run has no organizer.
        options += [word for each in sources for word in ("--data", each)]
    return options if init is None else [*options, "--init", str(hub.local_folder(init).absolute())]


def heldout_tokens(run: Manifest) -> Tokens:
    """Return the validation tokens for the evaluation.

    Raises:
        ConfigError: If the corpus is too small to provide a validation set.
    """
    length = run.data.sequence_length
    tokenizer = run.load_tokenizer()
    with tempfile.TemporaryDirectory() as cache:
        loader = SourceLoader(tokenizer, length, run.shards, run.seed, Path(cache))
        reader = loader.open(run.data.corpus)
        heldout = reader.heldout(max(COMPARED_TOKENS, MIN_WINDOWS * length) + 1, length + 1)
        return np.array(heldout)  # Copy the data, because the cached file is about to be removed.


def _bootstrap_address(bootstrap: ChildProcess, interrupts: Interrupts) -> str:
    """Wait for the bootstrap node to start.

    Returns:
        The node's address, or an empty string if the wait is interrupted.

    Raises:
        Unreachable: If the node exits or does not start in time.
    """
    deadline = time.monotonic() + BOOTSTRAP_TIMEOUT_S
    while not interrupts.count:
        ended = bootstrap.process.poll() is not None
        if address := Home(bootstrap.log.parent).read_address():
            return address
        if ended or time.monotonic() > deadline:
            raise Unreachable(f"the bootstrap node did not start{bootstrap.log_tail()}")
        time.sleep(POLL_S)
    return ""


def _weights(run: Manifest, peers: Sequence[LocalPeer]) -> Iterator[Tensors | None]:
    """Yield the weights from each peer's latest checkpoint, or None if the checkpoint cannot be read."""
    for peer in peers:
        try:
            loaded = checkpoint.load(peer.home.path, run.run_id, ("weights",))
        except PeerError:
            loaded = None
        yield loaded.state.weights if loaded else None
