"""Commands that change this installation, for use in error messages.

The right command depends on how peerloom was installed: by install.sh, from a clone, or into the user's own
environment, which may not have pip.
"""

from __future__ import annotations

import importlib.machinery
import importlib.util
import re
import shlex
import shutil
import sys
from dataclasses import dataclass
from pathlib import Path

from peer import __version__

REPOSITORY = "https://git.example/peerloom"
"""The address of the source code. `make docs` copies it into install.sh, the README, the guides and the notebooks."""


def git_ref(release: str) -> str:
    """Return the tag of a release, or "main" for a development version. `release` may come from the network."""
    return f"v{release}" if re.fullmatch(r"[0-9]+\.[0-9]+\.[0-9]+", release) else "main"


def installer_command(*arguments: str, release: str = __version__) -> str:
    """Return the command that installs a release on any machine, given the arguments of install.sh."""
    given = shlex.join(filter(None, arguments))
    return f"curl -LsSf {REPOSITORY}/raw/{git_ref(release)}/install.sh | sh" + (f" -s -- {given}" if given else "")


@dataclass(frozen=True)
class Installation:
    """How peerloom is installed.

    Attributes:
        pip_install: The command that adds packages to the environment.
        is_managed: Whether the environment is a uv tool, as install.sh creates it.
        clone: The git clone that the code is run from, if there is one.
        has_torch: Whether torch is installed. A bootstrap node does not need it.
    """

    pip_install: str
    is_managed: bool = False
    clone: Path | None = None
    has_torch: bool = True

    @classmethod
    def detect(cls) -> Installation:
        """Describe the installation that this process runs from."""
        source = Path(__file__).resolve().parents[2]
        return cls(
            _find_pip_install(),
            is_managed=Path(sys.prefix, "uv-receipt.toml").exists(),
            clone=source if (source / "install.sh").exists() and (source / ".git").exists() else None,
            has_torch=importlib.util.find_spec("torch") is not None,
        )

    def release_command(self, release: str = "") -> str:
        """Return the command that switches to a release. By default, that is the development version."""
        ref = git_ref(release)
        if self.clone is not None:
            git = f"git -C {shlex.quote(str(self.clone))}"
            checkout = f"{git} fetch --tags && {git} checkout {ref}" + (f" && {git} pull" if ref == "main" else "")
            return f"{checkout} && {self.pip_install} -e {shlex.quote(str(self.clone))}"
        if self.is_managed:
            return installer_command("" if self.has_torch else "bootstrap", release=release)
        return f"{self.pip_install} {REPOSITORY}/archive/{ref}.tar.gz"

    def torch_command(self, version: str, build: str) -> str:
        """Return the command that switches to another build of torch, such as "cu126"."""
        if self.is_managed:
            return installer_command("--torch", build)
        return f"{self.pip_install} torch=={version}+{build} --index-url https://download.pytorch.org/whl/{build}"


def package_command(*arguments: str) -> str:
    """Return the command that adds packages to this environment, given the arguments of `pip install`."""
    return f"{_find_pip_install()} {shlex.join(arguments)}"


def _find_pip_install() -> str:
    python = shlex.quote(sys.executable)
    # `importlib.util.find_spec` would make setuptools withdraw its distutils, which torch.compile needs.
    if importlib.machinery.PathFinder.find_spec("pip") is not None:
        return f"{python} -m pip install"
    if shutil.which("uv"):
        return f"uv pip install --python {python}"
    return f"{python} -m ensurepip && {python} -m pip install"
