"""The environment variables that decide how a peer runs, which its service must have too.

A start records them in the home. Of a token or a password, it records only the name, because homes are copied and kept
on shared drives.
"""

import os
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field

from peer.system import formats
from peer.system.home import Home

_RELEVANT = re.compile(
    r"(CUDA|NVIDIA|NCCL|HIP|ROCR|ROCM|HSA|PYTORCH|TORCH|TORCHINDUCTOR|TORCHDYNAMO|TRITON|OMP|MKL|BNB"
    r"|HF|HUGGINGFACE|HUGGING_FACE|TRANSFORMERS|TOKENIZERS|WANDB)_\w+"
    r"|(?i:(http|https|all|no)_proxy)|SSL_CERT_(FILE|DIR)|(REQUESTS|CURL)_CA_BUNDLE"
    r"|PATH|LD_LIBRARY_PATH|PYTHONPATH|CC|CXX|TMPDIR|TZ|XDG_CACHE_HOME",
    re.ASCII,
)
_SECRET_NAME = re.compile(r"\w+_(TOKEN|KEY|SECRET|PASSWORD)")
_ADDRESS_NAME = re.compile(r"\w+_(PROXY|ENDPOINT|URL)", re.IGNORECASE)
_PATH_NAME = re.compile(r"(HF_\w+|TRANSFORMERS)_CACHE|HF_TOKEN_PATH|\w+_(HOME|DIR|FILE|BUNDLE)|TMPDIR")


@dataclass(frozen=True)
class Environment:
    """What HOME/environment.json stores.

    Attributes:
        variables: The relevant variables that are not secret.
        secrets: The names of the secret ones.
    """

    variables: dict[str, str] = field(default_factory=dict)
    secrets: list[str] = field(default_factory=list)

    @classmethod
    def of(cls, environment: Mapping[str, str]) -> Environment:
        """Return what is stored of the environment of a process."""
        found = select_relevant(environment)
        secrets = sorted(name for name, value in found.items() if _is_secret(name, value))
        return cls({name: value for name, value in found.items() if name not in secrets}, secrets)

    @classmethod
    def load(cls, home: Home) -> Environment | None:
        """Return the environment of a home's last start, or None if that is not known.

        Raises:
            ConfigError: If a later release has written the file.
        """
        with suppress(OSError, ValueError, LookupError, TypeError):
            stored = formats.ENVIRONMENT.read(home.environment)
            variables = {name: str(value) for name, value in dict(stored["variables"]).items()}
            return cls(select_relevant(variables), list(map(str, stored["secrets"])))
        return None

    def save(self, home: Home) -> None:
        """Record this environment in a home. Disk errors are ignored."""
        with suppress(OSError):
            formats.ENVIRONMENT.write(home.environment, asdict(self))


def select_relevant(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that affect a peer. Paths are made absolute, because a service starts in another folder."""
    return {
        name: os.path.abspath(os.path.expanduser(value)) if value and _PATH_NAME.fullmatch(name) else value
        for name, value in environment.items()
        if _RELEVANT.fullmatch(name)
    }


def _is_secret(name: str, value: str) -> bool:
    return bool(_SECRET_NAME.fullmatch(name) or (_ADDRESS_NAME.fullmatch(name) and "@" in value))
