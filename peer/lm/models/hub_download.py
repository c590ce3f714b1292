"""Download a model into the Hugging Face cache with huggingface_hub, within the user's limits.

The files are requested one by one, because `snapshot_download` works in threads that ignore Ctrl-C. huggingface_hub
resumes a file after a lost connection, but starts it again after an interrupt or a long outage.
"""

import errno
import logging
import math
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

import huggingface_hub
import tenacity
from huggingface_hub import constants
from huggingface_hub.errors import (
    GatedRepoError,
    HfHubHTTPError,
    HFValidationError,
    OfflineModeIsEnabled,
    RepositoryNotFoundError,
)
from huggingface_hub.file_download import repo_folder_name
from huggingface_hub.utils import filter_repo_objects  # type: ignore[attr-defined]

from peer.errors import ConfigError, PeerError, Unreachable
from peer.lm.models.hub import PrivateModel
from peer.lm.models.hub_client import (
    LOGIN,
    SAFETENSORS_ADVICE,
    network_errors,
    reason,
    requested_pause_s,
    token_problem,
)
from peer.system.progress import activity, log_progress
from peer.system.units import duration, rate, size

IDLE_TIMEOUT_S = 20.0
RETRY_S = 1.0
MAX_RETRY_S = 60.0
MAX_OUTAGE_S = 3600.0
"""A download is abandoned after this many seconds without progress."""

STALE_S = 60.0
"""A partial file that has not grown for this many seconds was left behind by a process that was killed."""

PROGRESS_S = 10.0
WEIGHTS = "*.safetensors"
OTHER_FORMATS = ["*/*", "consolidated*"]
"""Files in subfolders and Mistral's consolidated weights are skipped, because they are further copies of the model."""

_WEIGHT_FILES = {"model.safetensors", "model.safetensors.index.json", "adapter_model.safetensors"}
"""Weights can be loaded only if the repository has one of these files."""

_DISK_ERRORS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EROFS, errno.EACCES, errno.EPERM, errno.ENOTDIR)

logger = logging.getLogger(__name__)


class Limits(Protocol):
    """The user's limits on downloads."""

    @property
    def left_bytes(self) -> float:
        """The unused part of this month's quota."""

    def wait(self) -> None:
        """Block until downloading is allowed."""

    def count(self, size_bytes: int) -> bool:
        """Record received bytes, block as needed to limit the rate, and return whether the download may continue."""

    def flush(self) -> None:
        """Save the count of received bytes."""


_limits: Limits | None = None


@contextmanager
def limited(limits: Limits) -> Iterator[None]:
    """Apply limits to all model downloads of this process while the context is active."""
    global _limits
    previous = _limits
    _limits = limits
    try:
        yield
    finally:
        _limits = previous


def current_limits() -> Limits | None:
    """Return the limits of the enclosing `limited` context, if any."""
    return _limits


class _Outage(Unreachable):
    """Raised when a request has failed in a way that a retry may fix."""

    retry_s = 0.0
    """The pause that the Hub has asked for."""


@dataclass
class _Progress:
    """Takes the place of huggingface_hub's progress bar: applies the user's limits to each chunk, and logs progress."""

    name: str
    file: str = ""
    total_bytes: int = 0
    received_bytes: int = 0
    received_s: float = -math.inf
    _logged: tuple[float, int] = (0.0, 0)

    def open(self, total: int | None, initial: int, **_: Any) -> AbstractContextManager[_Progress]:
        self.total_bytes = total or 0
        self.received_bytes = initial
        self._logged = time.monotonic(), initial
        return nullcontext(self)

    def update(self, size_bytes: int) -> None:
        self.received_bytes += size_bytes
        if size_bytes <= 0:  # The server has ignored a range, so the file begins again.
            return
        if _limits is not None and not _limits.count(size_bytes):
            _limits.wait()
        self.received_s = time.monotonic()
        logged_s, logged_bytes = self._logged
        if self.received_s - logged_s > PROGRESS_S and self.received_bytes > logged_bytes:
            bytes_per_s = (self.received_bytes - logged_bytes) / (self.received_s - logged_s)
            left_s = max(0, self.total_bytes - self.received_bytes) / bytes_per_s
            amount = f"{size(self.received_bytes)} of {size(self.total_bytes)}, {rate(8 * bytes_per_s)}"
            log_progress("download", f"downloading {self.file} of {self.name}: {amount}, {duration(left_s)} left")
            self._logged = self.received_s, self.received_bytes


def download_model(name: str, revision: str, patterns: list[str], wait: bool = True, is_chosen: bool = True) -> Path:
    """Download the files of a model that are missing from the cache, and return the folder of its snapshot.

    Args:
        name: The repository, as OWNER/NAME.
        revision: A branch, tag or commit.
        patterns: Glob patterns of the files to download.
        wait: Whether to wait for the Hub even if nothing has been received from it yet.
        is_chosen: If False, a private model is refused, even if it is in the cache.

    Raises:
        ConfigError: If the model does not exist, requires authentication, or cannot be stored.
        Unreachable: If the Hub remains unreachable.
    """
    constants.HF_HUB_DISABLE_XET = True  # Xet transfers run in native threads, which can be neither slowed nor paused.
    progress, began_s = _Progress(name), time.monotonic()

    def gives_up(_: tenacity.RetryCallState) -> bool:
        has_begun = progress.received_s > began_s
        return not (wait or has_begun) or time.monotonic() - max(began_s, progress.received_s) >= MAX_OUTAGE_S

    def choose_delay_s(state: tenacity.RetryCallState) -> float:
        error = state.outcome.exception() if state.outcome else None
        backoff_s = tenacity.wait_exponential(RETRY_S, MAX_RETRY_S)(state)
        return max(backoff_s, error.retry_s) if isinstance(error, _Outage) else backoff_s

    def announce(state: tenacity.RetryCallState) -> None:
        error = state.outcome.exception() if state.outcome else None
        problem = str(error).partition("; ")[0]
        log_progress("download", f"{problem}; retrying in {duration(state.upcoming_sleep)}", logging.WARNING)

    retrying = tenacity.Retrying(
        retry=tenacity.retry_if_exception_type(_Outage),
        wait=choose_delay_s,
        stop=gives_up,
        before_sleep=announce,
        reraise=True,
    )
    try:
        return retrying(_download_or_find_cached, name, revision, patterns, progress, is_chosen)
    finally:
        if _limits is not None:
            _limits.flush()


def _refuse_private(name: str) -> None:
    """Raise `PrivateModel` unless the Hub shows a model to anonymous users, as it does for a gated one."""
    try:
        is_private = huggingface_hub.HfApi().model_info(name, token=False, timeout=IDLE_TIMEOUT_S).private
    except RepositoryNotFoundError as error:
        is_private = not isinstance(error, GatedRepoError)
    if is_private:
        raise PrivateModel(f"model '{name}' is private or missing, and a private model is used only if you name it")


def _download_or_find_cached(
    name: str, revision: str, patterns: list[str], progress: _Progress, is_chosen: bool
) -> Path:
    selection: dict[str, Any] = {"allow_patterns": patterns, "ignore_patterns": OTHER_FORMATS}
    try:
        with _explained(name):
            if not is_chosen:
                _refuse_private(name)
            info = huggingface_hub.HfApi().model_info(
                name, revision=revision, files_metadata=True, timeout=IDLE_TIMEOUT_S
            )
    except PrivateModel:
        raise
    except PeerError as error:
        with suppress(OSError, ValueError):
            found = Path(huggingface_hub.snapshot_download(name, revision=revision, local_files_only=True, **selection))
            if any(found.glob(WEIGHTS)):  # Other programs may have cached only the config.
                logger.info("using the cached copy of %s (%s)", name, error)
                return found
        raise
    sizes = {each.rfilename: each.size or 0 for each in info.siblings or ()}
    files = sorted(filter_repo_objects(sizes, **selection))
    if not files:
        raise ConfigError(f"model '{name}' has no config.json and no safetensors files; choose a model that has them")
    if WEIGHTS in patterns and _WEIGHT_FILES.isdisjoint(files):
        raise ConfigError(f"there is no model.safetensors in model '{name}'; {SAFETENSORS_ADVICE}")
    missing = [file for file in files if not huggingface_hub.try_to_load_from_cache(name, file, revision=info.sha)]
    if missing:
        _announce(name, sum(sizes[file] for file in missing))
    _remove_stale_files(name)
    with _explained(name), activity(f"downloading {name} from the Hugging Face Hub"):
        for file in missing:
            progress.file = file
            if _limits is not None:
                _limits.wait()
            huggingface_hub.hf_hub_download(name, file, revision=info.sha, tqdm_class=progress.open)  # type: ignore[call-overload]
        # Only a request by the revision's name records its commit, with which the cache can be used offline.
        last = huggingface_hub.hf_hub_download(name, files[0], revision=revision if WEIGHTS in patterns else info.sha)
    return Path(last).parent.with_name(str(info.sha))


def _announce(name: str, size_bytes: int) -> None:
    """Log the size of a download, or raise `ConfigError` if the quota would be spent on a part of it."""
    if _limits is not None and size_bytes > _limits.left_bytes:
        raise ConfigError(
            f"downloading model '{name}' takes {size(size_bytes)}, but only {size(_limits.left_bytes)} of this month's "
            "quota are left; raise --quota"
        )
    logger.info("downloading %s of %s from the Hugging Face Hub", size(size_bytes), name)


def _remove_stale_files(name: str) -> None:
    """Remove the partial files of killed processes, which huggingface_hub neither continues nor deletes."""
    folder = Path(constants.HF_HUB_CACHE).expanduser() / repo_folder_name(repo_id=name, repo_type="model")
    for path in folder.glob("blobs/*.incomplete"):
        with suppress(OSError):
            if time.time() - path.stat().st_mtime > STALE_S:
                path.unlink()


@contextmanager
def _explained(name: str) -> Iterator[None]:
    """Convert the errors of huggingface_hub to `_Outage`, or to another `PeerError` if a retry would not help."""

    def describe(why: str) -> str:
        return f"model '{name}' cannot be downloaded from the Hub: {why}; try again, or use a folder"

    errors: tuple[type[BaseException], ...] = (*network_errors(), ValueError, TypeError, LookupError)
    try:
        yield
    except OfflineModeIsEnabled as error:
        raise Unreachable(describe("HF_HUB_OFFLINE is set")) from error
    except HFValidationError as error:
        raise ConfigError(f"'{name}' is not a valid Hub model ({reason(error)}); check its name") from error
    except HfHubHTTPError as error:
        status = error.response.status_code
        if status not in (401, 403, 404):
            outage = _Outage(describe(f"HTTP {status} from {error.response.url.host}"))
            outage.retry_s = requested_pause_s(error.response)
            raise outage from error
        if problem := token_problem(error.response):
            raise ConfigError(f"model '{name}' is gated, private or missing, and {problem}") from error
        if isinstance(error, GatedRepoError) or (status != 404 and not isinstance(error, RepositoryNotFoundError)):
            raise ConfigError(
                f"the Hub denies access to model '{name}'; request access at {constants.ENDPOINT}/{name}, then log in "
                f"with `{LOGIN}`, using a token that may read gated repositories"
            ) from error
        raise ConfigError(
            f"the Hub has no model '{name}' ({reason(error)}); check its name. If it is private, ask its owner for "
            f"access, and log in with `{LOGIN}`"
        ) from error
    except errors as error:  # The page of a captive portal causes one of the last three.
        if isinstance(error, OSError) and error.errno in _DISK_ERRORS:
            raise ConfigError(
                f"cannot store model '{name}' ({reason(error)}); set HF_HOME to a folder with enough free space"
            ) from error
        raise _Outage(describe("the Hub is silent" if "Timeout" in type(error).__name__ else reason(error))) from error
