"""Resolves a run's corpus to files on this machine.

A manifest identifies local files by name, size and fingerprint (a *pinned* source), never by path. A peer looks for
these files only in the paths specified by the user. Likewise, it reads a Hub dataset that is not public only if the
user has named it or organizes the run, because what a peer trains on reaches the other members through its deltas.
"""

import hashlib
import logging
import math
import re
import shlex
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from peer.errors import ConfigError, Unreachable
from peer.lm.daemon.config import Config, RunInputs
from peer.lm.data import source
from peer.lm.data.batch_size import MAX_LENGTH, CorpusSize, fit_batch, fit_own_batch
from peer.lm.data.loader import SourceLoader, estimate_tokens, is_restricted, pin_commit
from peer.lm.data.source import Pin, Source, has_supported_extension, select_files, unreadable
from peer.lm.fine_tuning import LORA_EPOCHS, LORA_ROUND_S
from peer.lm.manifest import Manifest, load_run
from peer.lm.preset_defaults import LENGTH_KEYS, preset_corpora
from peer.run.amendment import MAX_SOURCES, DataPhase
from peer.run.amendment_store import AmendmentStore
from peer.run.organizer import is_organizer
from peer.system import toml
from peer.system.home import Home
from peer.system.progress import activity

DEFAULT_EPOCHS = 4
"""Default limit on the number of passes over a custom corpus.

For up to four epochs, repeated data is almost as useful as new data (Muennighoff et al., arXiv:2305.16264).
"""

MIN_SWEEPS = 100
"""Number of times that peers with different data exchange the whole model, if the run has at least as many steps."""

BLOCK_BYTES, MAX_BLOCKS = 1 << 18, 1024
"""Size of a block, in bytes, and the maximum number of blocks used to compute a fingerprint.

For sources larger than 256 MiB, evenly spaced blocks are sampled.
"""

logger = logging.getLogger(__name__)


class MissingData(ConfigError):
    """Raised when a peer has neither the run's corpus nor its own training data.

    Attributes:
        datasets: The Hub datasets of the corpus that the user would have to name.
    """

    def __init__(self, message: str, datasets: Sequence[str] = ()) -> None:
        super().__init__(message)
        self.datasets = datasets


@dataclass(frozen=True)
class DataSources:
    """A peer's data sources, in the format that `SourceLoader.open` accepts.

    Attributes:
        train: Sources to train on.
        corpus: The run's corpus, resolved to local paths. This tuple is empty if any part of the corpus is missing.
        lacks_corpus: Whether that is the case, as opposed to a run without a corpus.
    """

    train: tuple[str, ...]
    corpus: tuple[str, ...]
    lacks_corpus: bool = False

    @property
    def validation(self) -> tuple[str, ...]:
        """Sources from which the validation set is drawn."""
        return self.corpus or self.train

    @property
    def own(self) -> tuple[str, ...]:
        """The training sources that are not part of the run's corpus, or all of them if there are no others."""
        shared = {each.location for each in source.parse(self.corpus)}
        return tuple(each for each in self.train if Source.parse(each).location not in shared) or self.train


def pin_files(where: str, known: Collection[str] = ()) -> Pin:
    """Return the name, size and fingerprint of the files that are read for a file, folder or glob.

    Releases before 0.10 also pinned files that are now left out, such as a test split. That pin is returned instead
    if its fingerprint is among the ``known`` ones, so that an existing run keeps its corpus.

    Raises:
        ConfigError: If the files cannot be read.
    """
    selection = select_files(where)
    pin = _pin(where, selection.used)
    if known and pin.fingerprint not in known and selection.left_out:
        earlier = _pin(where, _pinned_before_0_10(where, sorted([*selection.used, *selection.left_out])))
        return earlier if earlier.fingerprint in known else pin
    return pin


def _pinned_before_0_10(where: str, paths: list[Path]) -> list[Path]:
    if not Path(where).expanduser().is_dir():
        return paths
    documentation = ("readme.md", "license.md", "changelog.md", "contributing.md")
    data = [path for path in paths if has_supported_extension(path) and path.name.lower() not in documentation]
    return [path for path in data if path.suffix != ".json"] or data


def _pin(where: str, paths: Sequence[Path]) -> Pin:
    try:
        sizes = {path: path.stat().st_size for path in paths}
        digest, total = hashlib.sha256(",".join(map(str, sizes.values())).encode()), sum(sizes.values())
        stride, start = max(BLOCK_BYTES, -(-total // MAX_BLOCKS)), 0
        for path, size_bytes in sizes.items():
            for offset in range(-start % stride if stride > BLOCK_BYTES else 0, size_bytes, stride):
                with path.open("rb") as file:
                    file.seek(offset)
                    digest.update(file.read(BLOCK_BYTES))
            start += size_bytes
    except OSError as error:
        raise unreadable(where, error) from error
    return Pin(re.sub(r"[^\w.*-]", "_", Path(where).name)[:100], total, digest.hexdigest()[:32])


def pin_paths(sources: Sequence[str], known: Collection[str] = ()) -> dict[str, Pin]:
    """Return `pin_files` of each local source, keyed by absolute path.

    Raises:
        ConfigError: If a source is invalid or cannot be read.
    """
    local = [each for each in source.parse(sources) if each.local]
    return {each.location: pin_files(each.location, known) for each in local}


def pin_corpus(run: Manifest, known: Collection[str] = ()) -> Manifest:
    """Return a copy of the manifest with its data sources pinned.

    Local files are pinned to their content fingerprints (see `pin_files`), and Hub datasets to specific commits.

    Raises:
        ConfigError: If a source is missing or unreadable.
        Unreachable: If the Hub cannot be reached.
    """
    pins = pin_paths(run.data.corpus, known)
    sources = source.parse(run.data.corpus)
    return run.with_corpus(
        [each.moved(str(pins[each.location])) if each.local else pin_commit(each) for each in sources]
    )


def plan_length(config: Config, run: Manifest, sources: Sequence[str], cache: Path, fit: bool = True) -> Manifest:
    """Set the length of a new run based on the options, the manifest file or the size of the corpus.

    If no length is specified, a run on a custom corpus is limited to `DEFAULT_EPOCHS` epochs. Unless there is a
    manifest file, the batch of a pretrained model is fitted to the corpus. If such a run waits for several peers and
    its corpus is a local file, each peer is expected to bring data of its own (see docs/fine-tuning.md).

    Args:
        config: The options that define the run.
        run: The run's manifest.
        sources: The run's corpus, resolved to local paths.
        cache: Folder for tokenized text.
        fit: Whether the batch may be fitted.

    Raises:
        PeerError: If the size of the corpus is needed and cannot be determined.
    """
    _check_has_data(config)
    _check_inherited(config, run)
    if config.peers and config.data:
        run = replace(run, peers=config.peers)
    elif (config.peers or 1) > (run.peers or 1):
        # Do not store --peers in the manifest, because doing so would change the id of a shared run.
        logger.info(f"--peers applies only to this peer; the others must also pass --peers {config.peers}")
    if not _is_fitted_to(config, run, sources):
        return _with_length(config, run, sources, cache)
    if fit:
        run = _with_fitted_batch(run, sources, cache, fit_batch)
    if (config.peers or 1) > 1 and all(each.local for each in source.parse(sources)):
        return _for_different_data(_with_length(config, _with_default_epochs(run, sources), sources, cache))
    if run.exchange.equal_weights:  # An exported model brings the settings of the friends who have trained it.
        exchange = replace(run.exchange, non_iid=bool(run.lora), equal_weights=False, max_steps_per_sweep=None)
        run = _with_default_epochs(replace(run, exchange=exchange), sources)
    return _with_length(config, run, sources, cache)


def _check_has_data(config: Config) -> None:
    if config.lora and not (config.data or config.run):
        raise ConfigError("--lora needs data to fine-tune on; specify a dataset with --data FILE")


def _check_inherited(config: Config, run: Manifest) -> None:
    """Raise `ConfigError` if a new run would take a dataset that is not public from the manifest of its model."""
    is_inherited = config.init and not (config.data or config.run)
    if is_inherited and (restricted := list_restricted(source.parse(run.data.corpus), ())):
        sources = [each.pin.name if each.pin else each.written for each in source.parse(run.data.corpus)]
        raise ConfigError(
            f"'{config.init}' was trained on {run.data.description}, but {_describe_restricted(restricted)}; choose "
            f"other data, or add {_as_options(sources)}"
        )


def _is_fitted_to(config: Config, run: Manifest, sources: Sequence[str]) -> bool:
    """Return whether a new run fine-tunes on the data of the options, without a manifest that sets its batch."""
    is_pinned = any(each.pin for each in source.parse(sources))
    return run.is_pretrained and bool(config.data) and not (config.run or is_pinned)


def _with_default_epochs(run: Manifest, sources: Sequence[str]) -> Manifest:
    """Return a run with more epochs for more peers, because averaging dilutes what only one of them has learned."""
    epochs = (LORA_EPOCHS if run.lora else DEFAULT_EPOCHS) * math.sqrt(run.count_corpora(sources))
    run = replace(run, round_seconds=run.round_seconds or LORA_ROUND_S, inner_steps=None)
    return run.with_length(None, round(epochs, 1), None)


def _for_different_data(run: Manifest) -> Manifest:
    """Return a run in which each peer's data is learned, even if the peer is slow or the run is short."""
    steps_per_peer = (run.tokens or 0) / run.tokens_per_step / (run.peers or 1)
    max_steps = round(max(1.0, steps_per_peer / MIN_SWEEPS), 1) if run.tokens else None
    return replace(run, exchange=replace(run.exchange, non_iid=True, equal_weights=True, max_steps_per_sweep=max_steps))


def _with_length(config: Config, run: Manifest, sources: Sequence[str], cache: Path) -> Manifest:
    is_pinned = any(each.pin for each in source.parse(sources))

    @activity("measuring the corpus")
    def tokens_in(epochs: float) -> int:
        if is_pinned:
            raise ConfigError(f"counting epochs requires a copy of {run.data.description}; pass its path with --data")
        per_epoch = estimate_tokens(sources, run.load_tokenizer(), cache, run.data.sequence_length)
        per_epoch *= run.count_corpora(sources)
        # Round to whole steps, because a remainder would cost a full step at a learning rate close to zero.
        return run.tokens_per_step * max(1, round(epochs * per_epoch / run.tokens_per_step))

    table = toml.parse(toml.read(config.run)) if config.run else {}
    if any(config.length):
        run = run.with_length(*config.length)
    if run.epochs and (not run.tokens or (config.data and "tokens" not in table)):
        return replace(run, tokens=tokens_in(run.epochs)).check()
    has_own_corpus = config.data or "corpus" in table.get("data", {})
    if any(config.length) or LENGTH_KEYS & table.keys() or is_pinned or not has_own_corpus:
        return run
    limit = tokens_in(DEFAULT_EPOCHS)
    planned = run.tokens or run.rounds * (run.inner_steps or math.inf) * run.tokens_per_step
    return replace(run, tokens=limit) if limit < planned else run


@activity("measuring the corpus")
def _with_fitted_batch(
    run: Manifest,
    sources: Sequence[str],
    cache: Path | None,
    fit: Callable[[int, int, Sequence[CorpusSize], int], tuple[int, int]],
) -> Manifest:
    loader = SourceLoader(run.load_tokenizer(), run.data.sequence_length, run.shards, run.seed, cache)
    sizes = [size for each in source.parse(sources) if (size := loader.measure(each, sample=cache is None))]
    if len(sizes) < len(sources):
        return run
    batch, length = fit(run.data.batch, run.data.sequence_length, sizes, run.shape.limit_length(MAX_LENGTH))
    return replace(run, data=replace(run.data, batch=batch, sequence_length=length))


def with_own_batch(run: Manifest, data: DataSources, cache: Path | None) -> Manifest:
    """Return a copy of a fine-tuning run whose batch is fitted to a peer's own data. It does not have the run's id.

    Without a `cache` for the tokens, only a sample of the data is read.

    Raises:
        PeerError: If the data is unusable.
    """
    is_fitted = run.is_pretrained and data.train != data.corpus
    return _with_fitted_batch(run, data.train, cache, fit_own_batch) if is_fitted else run


def with_planned_batch(config: Config, run: Manifest, data: DataSources, cache: Path) -> Manifest:
    """Return a copy of a run with the batch that `peer join` would use, whether it creates the run or joins it.

    Raises:
        PeerError: If the data is unusable.
    """
    if run.organizer or config.run == Home(config.home).manifest:
        return with_own_batch(run, data, cache)
    _check_has_data(config)
    return _with_fitted_batch(run, data.train, cache, fit_batch) if _is_fitted_to(config, run, data.train) else run


def complete_run(config: Config, run: Manifest) -> Manifest:
    """Set the run's length and pin its corpus in the same way as `peer join`."""
    if run.organizer:
        return run
    home = Home(config.home)
    run = plan_length(replace(config, data=()), run, run.data.corpus, home.cache)
    return pin_corpus(run, RunInputs.load(home).fingerprints.values())


def stored_phases(run: Manifest, home: Home) -> tuple[DataPhase, ...]:
    """Return the changes of the run's data that a home has received."""
    return AmendmentStore(run, home.amendment(run.run_id)).current.phases if run.organizer else ()


def list_sources(run: Manifest, phases: Sequence[DataPhase]) -> list[Source]:
    """Return the sources of the manifest and of all phases, oldest first."""
    return [Source.parse(each) for corpus in (run.data.corpus, *(each.corpus for each in phases)) for each in corpus]


def describe_corpus(run: Manifest, phases: Sequence[DataPhase]) -> str:
    """Return the names of the run's present sources."""
    return ", ".join(each.label for each in _present_sources(run, phases))


def _present_sources(run: Manifest, phases: Sequence[DataPhase]) -> tuple[Source, ...]:
    return source.parse(phases[-1].corpus if phases else run.data.corpus)


def select_data(config: Config, run: Manifest, phases: Sequence[DataPhase] | None = None) -> DataSources:
    """Return the sources that a peer trains and validates on.

    If `config.data` points to copies of the run's files, the peer trains on the run's corpus with the sampling weights
    and columns defined by the run. Otherwise, `config.data` is treated as the peer's own data. Hub datasets in the
    corpus are read at the commits that the run has pinned.

    The corpus is that of the last of `phases`, which default to those that the home has stored. A peer whose
    `config.data` names only data of the run, in whichever phase, has none of its own. Naming a dataset of the corpus
    that is not public is the user's consent to read it, and leaves the run's mixture as it is.

    Raises:
        MissingData: If the peer has no training data.
        Unreachable: If the Hub cannot be asked whether a dataset of the corpus is public.
    """
    home = Home(config.home)
    phases = stored_phases(run, home) if phases is None else phases
    wanted = _present_sources(run, phases)
    known = list_sources(run, phases)
    pinned = {_without_commit(each): each.where for each in known}
    own = tuple(each.moved(pinned.get(each.where, each.where)) for each in source.parse(config.data))
    given = source.parse(own)
    needed = {each.pin.fingerprint for each in wanted if each.pin}
    saved = [path for path, value in RunInputs.load(home).fingerprints.items() if value in needed]
    copies = _find_copies([*(each.location for each in given if each.local), *saved], known)
    if phases and _are_among(given, _locate(known, copies)):
        own = ()
    paths = {fingerprint: path for path, fingerprint in reversed(copies.items())}
    named = source.parse(config.data)
    restricted = []
    if not _is_defined_by_user(config, run):
        restricted = list_restricted(wanted, named)
        is_part = own != tuple(each.written for each in wanted) and _are_among(given, _locate(wanted, copies))
        if is_part and (restricted or _needs_consent(given)):
            own = ()
    # An amendment comes from the network, so a path in it is never opened.
    if restricted or needed - paths.keys() or (phases and any(each.local for each in wanted)):
        if not own:
            lost = [path for path in saved if copies.get(path) not in needed]
            reason = f"'{lost[0]}' has changed or is missing" if lost else "no local copy is known"
            reason = _describe_restricted(restricted) if restricted else reason
            # --data replaces the saved option, so the datasets that have been named before must be repeated.
            kept = [_without_commit(each) for each in wanted if each.dataset and _is_named(each, named)]
            message = f"run {run.name} trains on {describe_corpus(run, phases)}, but {reason}"
            raise MissingData(message, list(dict.fromkeys([*kept, *restricted])))
        return DataSources(own, (), lacks_corpus=True)
    corpus = tuple(each.moved(paths[each.pin.fingerprint]) if each.pin else each.written for each in wanted)
    return DataSources(corpus if not own or _supplies(given, source.parse(corpus)) else own, corpus)


def _is_defined_by_user(config: Config, run: Manifest) -> bool:
    """Return whether the user has signed a run, or has passed an unsigned manifest that has not become a run yet."""
    home = Home(config.home)
    if run.organizer:
        return is_organizer(home, run)
    return config.run not in (None, home.manifest) and not _is_stored(run, home)


def _is_stored(run: Manifest, home: Home) -> bool:
    return home.manifest.exists() and load_run(home.manifest).run_id == run.run_id


def list_restricted(sources: Sequence[Source], named: Sequence[Source]) -> list[str]:
    """Return the names of the Hub datasets among `sources` that are neither public nor among the `named` ones.

    The Hub is not asked about the datasets of the presets.

    Raises:
        PeerError: See `is_restricted`.
    """
    accepted = [*named, *map(Source.parse, preset_corpora())]
    restricted = (each for each in sources if not _is_named(each, accepted) and is_restricted(each))
    return list(dict.fromkeys(map(_without_commit, restricted)))


def _is_named(wanted: Source, named: Sequence[Source]) -> bool:
    """Return whether the same subset of a dataset is named, at the same commit or without one."""
    return any(each.where in (wanted.where, _without_commit(wanted)) for each in named)


def _without_commit(dataset: Source) -> str:
    return Source.parse(dataset.at_commit("")).where


def _needs_consent(sources: Sequence[Source]) -> bool:
    """Return whether any of the sources would not be read if the user had not named it."""
    try:
        return bool(list_restricted(sources, ()))
    except Unreachable:  # A dataset that is public would have been remembered as such.
        return True


def _describe_restricted(names: Sequence[str]) -> str:
    return f"{', '.join(names)} is not public, and your Hub token is used only for data that you name"


def _as_options(sources: Sequence[str]) -> str:
    return " ".join(f"--data {shlex.quote(each)}" for each in sources)


def check_paths(config: Config, run: Manifest) -> None:
    """Raise `ConfigError` if a manifest that somebody else has signed names a local path, and the user does not."""
    if not run.organizer or is_organizer(Home(config.home), run):
        return
    named = {each.location for each in source.parse(config.data)}
    if any(Source.parse(each).location not in named for each in run.data.paths):
        raise ConfigError(
            f"run {run.name} refers to local paths, which are read only if you name them; ask its organizer to create "
            f"it with `peer run new` or, if its members may learn these files, add {_as_options(run.data.paths)}"
        )


def _find_copies(paths: Sequence[str], sources: Sequence[Source]) -> dict[str, str]:
    """Return the fingerprints of the paths that are readable, if any of the sources is pinned."""
    needed = {each.pin.fingerprint for each in sources if each.pin}
    copies = {}
    for path in dict.fromkeys(paths if needed else ()):
        with suppress(ConfigError):  # A missing training source is reported later, when it is opened.
            copies[path] = pin_files(path, needed).fingerprint
    return copies


def _locate(sources: Sequence[Source], copies: Mapping[str, str]) -> list[Source]:
    """Return the sources that are not pinned, and those that are at the path of each of their copies."""
    return [each for each in sources if not each.pin] + [
        Source.parse(each.moved(path))
        for each in sources
        for path, fingerprint in copies.items()
        if each.pin and each.pin.fingerprint == fingerprint
    ]


def require_data(config: Config, run: Manifest, phases: Sequence[DataPhase]) -> DataSources:
    """Return the result of `select_data`, and log it.

    Raises:
        MissingData: If the peer has no training data. The message explains how to supply the corpus.
    """
    try:
        data = select_data(config, run, phases)
    except MissingData as error:
        names = [each.pin.name for each in _present_sources(run, phases) if each.pin]
        missing = _as_options([*names, *error.datasets] or ["FILE"])
        advice = f"add {missing}" if config.init and not phases else f"peer join {missing}{Home(config.home).option}"
        remedy = "get the data from the run's creator or use your own data, and pass it"
        if error.datasets:
            remedy = "the run's members can learn what you train on. Use other data or, if you agree, name the run's"
        raise MissingData(f"{error}; {remedy}: {advice}") from error
    corpus = describe_corpus(run, phases)
    if data.train == data.corpus:
        logger.info("training data: %s (run corpus)", corpus)
    else:
        validation = "the run's corpus" if data.corpus else "your own data"
        logger.warning(
            "training data: %s (run corpus: %s); validation uses %s", ", ".join(data.train), corpus, validation
        )
    return data


def pin_phase(run: Manifest, home: Home, sources: Sequence[str]) -> tuple[str, ...]:
    """Return the pinned corpus of a new phase, and let the peer in `home` find its files.

    Each source is opened as a member would, since an unusable one would stop them all. A Hub dataset of an earlier
    phase keeps its commit, and thereby the members' positions in it.

    Raises:
        PeerError: If a source is missing, unusable or unreachable, or if there are too many.
    """
    known = list_sources(run, stored_phases(run, home))
    commits = {_without_commit(each): each.where for each in known if each.dataset}
    given = source.parse([each.moved(commits.get(each.where, each.where)) for each in source.parse(sources)])
    if len(given) > MAX_SOURCES:
        raise ConfigError(f"a phase can have {MAX_SOURCES} sources; combine files in a folder or a glob")
    readable = list(map(pin_commit, given))
    length = run.data.sequence_length
    loader = SourceLoader(run.load_tokenizer(), length, run.shards, run.seed, home.cache)
    with activity("checking the data"), closing(loader.open(readable)) as reader:
        reader.heldout(length + 1, length + 1)
    pins = pin_paths(readable, {each.pin.fingerprint for each in known if each.pin})
    saved = RunInputs.load(home)
    replace(saved, fingerprints=saved.fingerprints | {path: pin.fingerprint for path, pin in pins.items()}).save(home)
    corpus = [each.moved(str(pins[each.location])) if each.local else each.written for each in source.parse(readable)]
    return run.with_corpus(corpus).data.corpus


def describe_files(sources: Sequence[str]) -> tuple[str, str]:
    """Name the local files that are read, and those that are left out. Either result may be empty."""
    selections = [select_files(each.where) for each in source.parse(sources) if each.local]
    left_out = (each.describe_left_out() for each in selections)
    return "; ".join(each.describe_used() for each in selections), "; ".join(filter(None, left_out))


def _supplies(given: Sequence[Source], corpus: Sequence[Source]) -> bool:
    """Return whether `given` lists exactly the files of `corpus`, without overriding weights or columns."""
    files = {each.location for each in corpus if each.local}
    return bool(files) and files <= {each.location for each in given} and _are_among(given, corpus)


def _are_among(given: Sequence[Source], corpus: Sequence[Source]) -> bool:
    """Return whether all given sources are in `corpus`, and override neither its weights nor its columns."""
    forms = {source.absolute(form) for each in corpus for form in (each.where, each.name, each.written)}
    return all(source.absolute(each.written) in forms for each in given)


def with_validation_data(run: Manifest, home: Path, phases: Sequence[DataPhase] | None = None) -> Manifest:
    """Return a copy of the manifest that uses the local peer's validation sources as its corpus.

    The result is intended for evaluation only. If the home directory belongs to a different run, the directory is
    used only to locate a copy of this run's corpus. For `phases`, see `select_data`.

    Raises:
        ConfigError: If the settings in the home directory are invalid or the data is unavailable.
    """
    config = Config.load({"home": str(home)})
    if config.data and not _is_stored(run, Home(home)):
        config = replace(config, data=())
    try:
        data = select_data(replace(config, run=None), run, phases)
    except MissingData as error:
        raise MissingData(
            f"{error}; select a home that has the data with --home, or evaluate on other text with --data FILE"
        ) from error
    return (run if data.corpus else with_own_batch(run, data, Home(home).cache)).with_corpus(data.validation)
