"""Export a run's model in transformers format, using a checkpoint or the averaged weights of several peers."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import shutil
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median_high
from typing import Any

import torch
from torch import Tensor, nn

from peer import __version__
from peer.core.liveness import is_fresh
from peer.core.member import Member
from peer.core.state import State, Tensors, state_of
from peer.core.token_count import MAX_SPEED_RATIO
from peer.core.validation import TOLERANCE, with_margin
from peer.errors import ConfigError, PeerError, ProtocolError, Unreachable
from peer.identity import Identity
from peer.lm import lora
from peer.lm.data import source
from peer.lm.evaluation import WeightSpread
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm, configs, hub
from peer.lm.models.causal_lm import quiet_transformers
from peer.lm.models.tokenizer import Tokenizer
from peer.membership.member_list import MemberList
from peer.monitoring.status import known_bootstraps
from peer.net.base import Network
from peer.net.client import ClientOptions, client_session
from peer.net.dht import KNOWN_FILE
from peer.net.join_link import JoinLink
from peer.net.limits import RateLimits
from peer.run import RESTRICTED
from peer.statesync.donors import peers_near_median
from peer.statesync.run_config import download_attachment, fetch_run_config
from peer.statesync.transfer import Download, weights_layout
from peer.storage import checkpoint, retention
from peer.storage.home import RUN_FILE, Home
from peer.swarm.config import SwarmConfig
from peer.system import files
from peer.system.progress import activity
from peer.units import counted, size

logger = logging.getLogger(__name__)


CARD_FILE = "README.md"
CONFIG_FILE = "config.json"

POLL_S = 1.0
SEARCH_S = 20.0
"""Timeout, in seconds, for the DHT search. After this time, the peers found so far are used."""

MAX_DOWNLOADS = 64
DOWNLOAD_S = 150.0
SLOWEST_BITS_PER_S = 1e6
"""Minimum download rate in bit/s.

A download times out after `DOWNLOAD_S` seconds plus the time that the transfer would take at this rate.
"""

MIN_RELATIVE_WEIGHT = 0.01
"""Minimum work weight required for a peer to be included in the average.

The value is a fraction of the work weight of the first peer that was included.
"""

MAX_DISTANCE = 0.5
"""Maximum relative distance of a model from the mean.

Models that exceed this distance are excluded as outliers. The models of honest peers are within a few percent of the
mean.
"""

OTHER_MODEL = "its model differs from that of the other peers"


@dataclass(frozen=True)
class PeerWeights:
    """A contributor to the average, with its self-reported token count."""

    peer_id: str
    round: int
    tokens: int


@dataclass(frozen=True)
class ModelSource:
    """A model's tensors and the peers that contributed them.

    Attributes:
        divergence: Divergence of the averaged models (see `peer.lm.evaluation.WeightSpread`), or None for a local
            checkpoint.
    """

    weights: Tensors
    peers: tuple[PeerWeights, ...]
    divergence: float | None = None

    @property
    def round(self) -> int:
        """The highest round number among the contributing peers."""
        return max(peer.round for peer in self.peers)

    def __str__(self) -> str:
        if self.divergence is None:
            return f"round {self.round}, a checkpoint of one peer"
        peers = counted(len(self.peers), "peer")
        return f"round {self.round}, the average of {peers} with a divergence of {self.divergence:.2%}"


def checkpoint_weights(home: Home, run: Manifest, name: str | None = None) -> ModelSource:
    """Return the weights of a checkpoint.

    Args:
        home: The peer's home directory.
        run: The manifest of the run that the checkpoint belongs to.
        name: The checkpoint to load (see `peer.storage.checkpoint.select`). Defaults to the latest readable checkpoint.

    Raises:
        ConfigError: If the checkpoint does not exist or is damaged.
    """
    parts = checkpoint.MODEL_PARTS
    if name is None or name == "latest":
        found = checkpoint.load(home.path, run.run_id, parts)
    else:
        path = checkpoint.select(home.path, name).path
        found = checkpoint.read(path, run.run_id, parts)
    if found is None:
        raise ConfigError(f"there is no checkpoint in home '{home.path}' yet; wait until the peer has saved one")
    for warning in found.warnings:
        logger.info(warning)
    last, entry = found.state.validation, retention.current_best(checkpoint.managed_entries(home.path, run.run_id))
    best = entry.validation if entry and name is None else None
    if best and last and best.dataset == last.dataset and last.loss > with_margin(best.loss, TOLERANCE):
        losses = f"{best.loss:.2f} instead of {last.loss:.2f}"
        logger.warning(f"round {best.round} has a lower validation loss ({losses}); select it with --checkpoint best")
    return ModelSource(found.state.model_tensors, (PeerWeights("local", found.state.round, found.state.work),))


class WeightsAverager:
    """Downloads models from peers and averages them, weighting each model by its peer's work weight.

    Models are added to a running average instead of being stored individually. If peers serve different models, the
    model served by the majority of peers is used. `expected` holds the names and shapes of the weights (see
    `peer.statesync.transfer.state_layout`).
    """

    def __init__(
        self, run: Manifest, members: MemberList, expected: dict[str, tuple[int, ...]], search_s: float = SEARCH_S
    ) -> None:
        self._run, self._members, self._expected, self._search_s = run, members, expected, search_s
        self._tried: set[str] = set()
        self._refused: dict[str, str] = {}

    async def average(self, count: int) -> ModelSource:
        """Average the weights of up to `count` peers.

        Raises:
            Unreachable: If the weights cannot be downloaded from any peer.
        """
        mean, peers, others, first = WeightSpread(), list[PeerWeights](), list[str](), None
        deadline = time.monotonic() + self._search_s
        while len(peers) < count and len(self._tried) < MAX_DOWNLOADS:
            member = await self._next_peer(count - len(peers), deadline)
            if member is None:
                break
            self._tried.add(member.peer_id)
            if not peers:
                min_weight = MIN_RELATIVE_WEIGHT * self._work_weight(member)
            elif self._work_weight(member) < min_weight:
                self._refuse(member.peer_id, "its contribution to training is negligible")
                continue
            try:
                state, tokens = await self._download(member)
            except (ProtocolError, Unreachable) as error:
                self._refuse(member.peer_id, str(error))
                continue
            far = first is not None and await asyncio.to_thread(mean.distance, state.weights) > MAX_DISTANCE
            if first is not None and (far or state.init_hash != first.init_hash):
                self._refuse(member.peer_id, OTHER_MODEL)
                others.append(member.peer_id)
                # Most peers so far disagree with the current average, so discard it and start over.
                if len(others) > len(peers):
                    self._refused |= {peer.peer_id: OTHER_MODEL for peer in peers}
                    self._tried -= set(others)
                    mean, peers, others, first = WeightSpread(), [], [], None
                continue
            await asyncio.to_thread(mean.add, state.weights, self._work_weight(member))
            peers.append(PeerWeights(member.peer_id, state.round, tokens))
            logger.info(f"peer {member.peer_id[:8]} sent weights from round {state.round} ({len(peers)} of {count})")
            first = first or state
        if first is None:
            why = "; ".join(f"{peer_id[:8]}: {detail}" for peer_id, detail in self._refused.items())
            raise Unreachable(
                f"no peer of run {self._run.run_id} sent its weights ({why or 'none was found'}); check the join link "
                "or --bootstrap. If the run has ended, ask a participant to serve the model with: peer join --serve"
            )
        if len(others) == len(peers):
            logger.warning("the peers are split evenly between two models; average more peers to break the tie")
        return ModelSource(first.model_tensors | mean.mean, tuple(peers), mean.divergence)

    def _work_weight(self, member: Member) -> float:
        """Return a peer's averaging weight. The value is capped because peers report their own work."""
        weigh = self._run.exchange.work_weight
        typical = median_high(weigh(each.summary.work_weight) for each in self._members.live or [member])
        return min(weigh(member.summary.work_weight), MAX_SPEED_RATIO * typical)

    def _refuse(self, peer_id: str, why: str) -> None:
        self._refused[peer_id] = why
        logger.info(f"skipping peer {peer_id[:8]}: {why}")

    async def _next_peer(self, wanted: int, deadline: float) -> Member | None:
        """Return the untried peer with the highest work weight.

        This method waits until `wanted` peers are known or the deadline has passed.
        """
        while True:
            members, now_s = await self._members.refresh(), self._members.now()
            order, found = self._members.amendment.rollback, []
            members = [each for each in members if each.summary.generation == (order.generation if order else 0)]
            if not members and not self._tried:
                await self._members.check_versions()
            for member, refusal in peers_near_median(members, self._members.peer_id, self._run.exchange.max_lag):
                if member.peer_id in self._tried:
                    continue
                if refusal is None:
                    found.append(member)
                    self._refused.pop(member.peer_id, None)
                else:
                    self._refused[member.peer_id] = refusal.detail
            if len(found) >= wanted or time.monotonic() >= deadline:
                found.sort(key=lambda member: (not is_fresh(member, now_s), -self._work_weight(member)))
                return found[0] if found else None
            await asyncio.sleep(min(POLL_S, max(0.0, deadline - time.monotonic())))

    async def _download(self, member: Member) -> tuple[State, int]:
        """Return a peer's weights and its self-reported token count."""
        download = Download(self._run, self._expected)
        timeout_s = DOWNLOAD_S + 8 * download.size_bytes / SLOWEST_BITS_PER_S
        try:
            async with asyncio.timeout(timeout_s):
                with activity(f"downloading {size(download.size_bytes)} from peer {member.peer_id[:8]}"):
                    state = await download.run(self._members, member, lambda *progress: None)
        except TimeoutError:
            raise Unreachable(f"the peer sent no weights within {timeout_s:.0f} s") from None
        first = max(0, member.round - self._run.exchange.max_lag)
        last = max(self._run.rounds, self._members.amendment.rounds or 0)
        if not first <= state.round <= last:
            raise ProtocolError("malformed", f"the donor sent round {state.round}; expected {first} to {last}")
        return state, download.tokens


def download_run(link: JoinLink, config: SwarmConfig, folder: Path, home: Home | None = None) -> Manifest:
    """Download a run's manifest using a join link, and store the run's tokenizer in `folder`.

    If `home` is given, the discovered peers are saved in that folder, so that the daemon can start even if the
    bootstrap node is offline.

    Raises:
        PeerError: If the manifest cannot be downloaded or is invalid.
    """
    logger.info("fetching the definition of run %s from its peers", link.run_id)
    options = ClientOptions(
        config.bootstrap, known_peers_file=home.path / KNOWN_FILE if home else None, listen=config.listen
    )
    run = client_session(options, lambda network: fetch_run_config(network, link.run_id, Manifest, folder))
    if run.data.paths:
        raise ConfigError(
            f"run {run.run_id} ({run.name}) refers to the local path {run.data.paths[0]!r}, which is not allowed for "
            "a join link; ask its organizer to create it with: peer run new"
        )
    if run.organizer != link.organizer:
        raise ConfigError(f"the link does not match the organizer of run {run.run_id}; ask for a new link")
    return run


def swarm_weights(run: Manifest, count: int, config: SwarmConfig, home: Home | None) -> ModelSource:
    """Download and average the weights of up to `count` peers without joining the run.

    Raises:
        PeerError: If the weights cannot be downloaded.
    """
    expected = weights_layout(state_of(run.build_on_meta(), with_frozen=not run.lora))
    logger.info(f"looking for peers of run {run.run_id} ({run.name})")

    async def average(network: Network) -> ModelSource:
        members = MemberList(network, run, is_client=True)
        await members.refresh_amendment()
        return await WeightsAverager(run, members, expected).average(count)

    return client_session(_client_options(run, config, home), average)


def download_base(run: Manifest, config: SwarmConfig, home: Home | None) -> None:
    """Download the base model of a LoRA run if it is not available locally.

    The model is downloaded from the Hub if possible, and from the run's peers otherwise.
    """
    if (settings := run.lora) is None:
        return
    folder, total = run.base_cache, size(settings.size_bytes)

    def stored_bytes() -> int:
        return sum(each.lstat().st_size for each in folder.iterdir() if not each.is_symlink())

    async def download(network: Network) -> None:
        for name, size_bytes, sha256 in settings.files:
            await download_attachment(network, run, RESTRICTED + name, size_bytes, sha256)

    try:
        with activity(f"fetching the base model ({total}; --hours and --quota do not apply)"):
            settings.find_base(folder)
        return
    except PeerError as error:
        logger.info("downloading the base model (%s) from peers to '%s', ignoring --quota: %s", total, folder, error)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        if shutil.disk_usage(folder).free < settings.size_bytes - stored_bytes():
            raise OSError(f"{total} of free disk space is required")
        with activity(lambda: f"downloading the base model: {size(stored_bytes())} of {total}"):
            client_session(_client_options(run, config, home), download)
    except OSError as error:
        raise ConfigError(f"cannot store the base model in '{folder}' ({error}); choose another HF_HOME") from error


def _client_options(run: Manifest, config: SwarmConfig, home: Home | None) -> ClientOptions:
    bootstraps = config.bootstrap if home is None else known_bootstraps(home, config.bootstrap)
    if home is None and run.closed:
        raise ConfigError(
            f"run {run.run_id} ({run.name}) is closed, so only invited peers can download it; select an invited "
            "peer's home with --home"
        )
    identity = None if home is None or not run.closed else Identity.load(home.path)
    return ClientOptions(bootstraps, RateLimits(config.max_upload, config.max_download, relay=False), identity)


def write_model(found: ModelSource, run: Manifest, out: Path, merge: bool = False) -> None:
    """Write the model to `out`. For a LoRA run, only the adapter is written unless `merge` is set.

    Raises:
        ConfigError: If the weights are invalid, or if `out` is already in use or is not writable.
    """
    texts = {CARD_FILE: _model_card(found, run, merge), RUN_FILE: run.to_portable_toml()}
    words = run.load_tokenizer()
    if run.lora is None:
        write_hf_folder(found.weights, run.config, words, out, texts)
    elif merge:
        _save_model(lora.merge(load_weights(run.initial_model(), found.weights)), run.config, words, out, texts)
    else:
        model = load_weights(run.build_on_meta(), found.weights)
        with _new_folder(out, words, texts) as folder:
            run.lora.save_adapter(model, found.weights, folder, run.base_cache)


@dataclass(frozen=True)
class LoadedModel:
    """A loaded model, together with its run manifest and tokenizer.

    Attributes:
        run: Manifest of the run that trained the model. If the model was not trained with peerloom, a default manifest
            is used and `run_id` is None.
        round: Round of the checkpoint, or None if the model was loaded from a model folder.
        cache: Folder for tokenized text.
    """

    model: nn.Module
    run: Manifest
    tokenizer: Tokenizer
    run_id: str | None = None
    round: int | None = None
    cache: Path | None = None


def load_model(path: Path, checkpoint_name: str | None = None) -> LoadedModel:
    """Load a model from a peer's home directory, from a model folder, or from the Hub (hf:OWNER/NAME).

    Raises:
        ConfigError: If the model is missing or invalid.
    """
    path = Home(hub.local_folder(path)).or_demo().path
    # Use os.path.exists, because Path.exists raises an error if the folder is not accessible.
    is_adapter = os.path.exists(path / lora.WEIGHTS_FILE)
    has_config = os.path.exists(path / CONFIG_FILE)
    if (has_config or is_adapter) and checkpoint_name is not None:
        raise ConfigError(f"'{path}' is a model, not a home with checkpoints; omit --checkpoint")
    if not os.path.exists(path / RUN_FILE):
        if not has_config:
            raise ConfigError(
                f"'{path}' is neither a peer's home nor a model's folder: it has no {RUN_FILE} and no {CONFIG_FILE}; "
                "check the path, or start a peer with: peer join"
            )
        run = Manifest.from_folder(path).with_bundled_text()
        return LoadedModel(causal_lm.read_weights(path, run.config), run, run.load_tokenizer())
    run = Manifest.load(path / RUN_FILE)
    if is_adapter:
        model = load_weights(run.initial_model(), lora.read_adapter(path))
    elif has_config:
        dtype = run.lora.inference_dtype if run.lora else torch.float32
        model = causal_lm.read_weights(path, configs.resolve_config(str(path / CONFIG_FILE)), dtype)
    else:
        found = checkpoint_weights(Home(path), run, checkpoint_name)
        model = load_weights(run.initial_model(), found.weights)
        return LoadedModel(model, run, run.load_tokenizer(), run.run_id, found.round, Home(path).cache)
    return LoadedModel(model, run, run.load_tokenizer(), run.run_id)


# ---------------------------------------------------------------- the folder


def write_hf_folder(
    weights: Mapping[str, Tensor],
    config: dict[str, Any],
    tokenizer: Tokenizer,
    out: Path,
    texts: Mapping[str, str] | None = None,
) -> None:
    """Atomically write a model folder that ``from_pretrained`` can load.

    The folder contains the model, its tokenizer and the additional files in `texts`.

    Raises:
        ConfigError: If the weights are invalid, or if `out` is already in use or is not writable.
    """
    _save_model(load_weights(causal_lm.build_model(config, seed=0), weights), config, tokenizer, out, texts or {})


def _save_model(model: Any, config: dict[str, Any], tokenizer: Tokenizer, out: Path, texts: Mapping[str, str]) -> None:
    for key, value in config.items():
        if "drop" in key:  # Restore the original dropout rates, which were disabled for training.
            setattr(model.config, key, value)
    if tokenizer.is_shipped:  # A model with a custom tokenizer already has the correct special token ids.
        for settings in (model.config, model.generation_config):
            settings.bos_token_id = settings.eos_token_id = tokenizer.end_of_text
    if padding := list(range(tokenizer.vocabulary_size, getattr(model.config.get_text_config(), "vocab_size", 0))):
        model.generation_config.suppress_tokens = padding
    with _new_folder(out, tokenizer, texts) as folder:
        model.save_pretrained(folder)


@contextmanager
def _new_folder(out: Path, tokenizer: Tokenizer, texts: Mapping[str, str]) -> Iterator[Path]:
    """Yield a temporary folder in which to save the weights.

    On exit, the tokenizer and `texts` are added and the folder is moved to `out`.
    """
    check_free(out)
    out = out.resolve()
    parent = out if out.exists() else out.parent
    try:
        parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=parent, prefix=f".{out.name}-") as around, quiet_transformers():
            # Use a subfolder, because the temporary folder is readable only by its owner.
            folder = Path(around) / "model"
            folder.mkdir()
            with files.system_errors(folder):
                yield folder
            tokenizer.save(folder)
            for name, text in texts.items():
                (folder / name).write_text(text, encoding="utf-8")
            for path in folder.iterdir():
                # Reset the permissions, because safetensors creates files that are readable only by their owner.
                path.chmod(folder.stat().st_mode & 0o666)
            # Move the files individually, because `out` cannot be replaced if it is the working directory or a mount
            # point.
            if out.exists():
                for path in sorted(folder.iterdir(), key=lambda path: path.name in (CONFIG_FILE, lora.WEIGHTS_FILE)):
                    os.replace(path, out / path.name)
            else:
                os.replace(folder, out)
    except OSError as error:
        raise ConfigError(f"cannot write '{out}': {files.disk_error_advice(error, out.parent)}") from error


def check_free(out: Path) -> None:
    """Raise `ConfigError` if the output path is already in use."""
    try:
        taken = out.exists() and not (out.is_dir() and not any(out.iterdir()))
    except OSError as error:
        raise ConfigError(f"cannot write '{out}': {error.strerror}; choose another folder") from error
    if taken:
        raise ConfigError(f"'{out}' already exists; choose a new or empty folder")


def load_weights(model: nn.Module, weights: Mapping[str, Tensor]) -> nn.Module:
    """Copy `weights` into a model and return the model.

    `weights` must contain all trainable parameters and may also contain other tensors from the model's state_dict.

    Raises:
        ConfigError: If the tensor names or shapes do not match the model, or if a parameter contains non-finite values.
    """
    parameters, tensors = causal_lm.trained_parameters(model), model.state_dict()
    wrong = {name for name, weight in weights.items() if name not in tensors or tensors[name].shape != weight.shape}
    if wrong := wrong | (parameters.keys() - weights.keys()):
        raise ConfigError(f"'{min(wrong)}' is missing, unexpected or has the wrong shape; use the run's model")
    for name, weight in weights.items():
        if name in parameters and not bool(torch.isfinite(weight).all()):
            raise ConfigError(f"'{name}' contains NaN or infinity because training diverged; use an earlier checkpoint")
        tensors[name].copy_(weight.detach())
    return model


def _model_card(found: ModelSource, run: Manifest, merge: bool) -> str:
    """Return the model card in Markdown."""
    method = f"LoRA of rank {run.lora.rank} on {run.lora.base or 'a local model'}" if run.lora else "all weights"
    sources = (Path(each.label).name if each.local else each.label for each in source.parse(run.data.corpus))
    # Replace backticks and line breaks, which would terminate the Markdown code span.
    data = " ".join(", ".join(sources).replace("`", "'").split())
    peers = "\n".join(f"| `{peer.peer_id}` | {peer.round} | {peer.tokens:,} |" for peer in found.peers)
    base = run.lora.base.removeprefix(hub.HUB).partition("@")[0] if run.lora else ""
    return f"""---
library_name: {"peft" if run.lora and not merge else "transformers"}
base_model: {json.dumps([base] if base else [])}
pipeline_tag: text-generation
tags: [peerloom, {run.config["model_type"]}]
---

# {run.name}

A causal language model, trained collaboratively with peerloom {__version__}.

- **Run:** `{run.run_id}`, defined in `{RUN_FILE}`
- **Trained parameters:** {method}
- **Data:** `{data}`; peers may have used their own data instead
- **Weights:** {found}

| Peer | Round | Tokens (self-reported) |
|---|---:|---:|
{peers}
"""
