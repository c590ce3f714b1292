"""Commands that change this installation or run its programs, for use in error messages.

The right command depends on how peerloom was installed: by install.sh, or into the user's own environment, which may
not have pip. peerloom has no public repository or package yet, so it is installed from a copy of its source code.
"""

import importlib.machinery
import importlib.util
import re
import shlex
import shutil
import site
import sys
import sysconfig
from dataclasses import dataclass
from pathlib import Path

from peer import __version__


def installer_command(*arguments: str, release: str = __version__) -> str:
    """Return the command that installs a release on any machine, given the arguments of install.sh."""
    return _name_source(shlex.join(["sh", "install.sh", *filter(None, arguments)]), release)


@dataclass(frozen=True)
class Installation:
    """How peerloom is installed.

    Attributes:
        pip_install: The command that adds packages to the environment.
        is_managed: Whether the environment is a uv tool, as install.sh creates it.
        has_torch: Whether torch is installed. A bootstrap node does not need it.
        has_qlora: Whether bitsandbytes is installed, which install.sh leaves out only on a server.
    """

    pip_install: str
    is_managed: bool = False
    has_torch: bool = True
    has_qlora: bool = True

    @classmethod
    def detect(cls) -> Installation:
        """Describe the installation that this process runs from."""
        return cls(
            _find_pip_install(),
            is_managed=Path(sys.prefix, "uv-receipt.toml").exists(),
            has_torch=importlib.util.find_spec("torch") is not None,
            has_qlora=importlib.util.find_spec("bitsandbytes") is not None,
        )

    def release_command(self, release: str = "") -> str:
        """Return the command that switches to a release. By default, that is the newest one."""
        if self.is_managed:
            role = "" if self.has_qlora else "auxiliary"
            return installer_command(role if self.has_torch else "bootstrap", release=release)
        return _name_source(f"{self.pip_install} .", release)

    def torch_command(self, version: str, build: str) -> str:
        """Return the command that switches to another build of torch, such as "cu132"."""
        if self.is_managed:
            return installer_command("--torch", build)
        return f"{self.pip_install} torch=={version}+{build} --index-url https://download.pytorch.org/whl/{build}"


def package_command(*arguments: str) -> str:
    """Return the command that adds packages to this environment, given the arguments of `pip install`."""
    return f"{_find_pip_install()} {shlex.join(arguments)}"


def program_command(*arguments: str) -> str:
    """Return the command that runs a program of this environment, such as `hf`, which is not on the user's PATH."""
    return shlex.join(["peer", "exec", *arguments])


def program_folders() -> list[str]:
    """Return the folders that hold the programs of this environment."""
    user = [sysconfig.get_path("scripts", sysconfig.get_preferred_scheme("user"))] if site.ENABLE_USER_SITE else []
    return list(dict.fromkeys([*user, sysconfig.get_path("scripts"), str(Path(sys.executable).parent)]))


def _name_source(command: str, release: str) -> str:
    """Return a command with a comment that says where to run it. `release` may come from the network."""
    if re.fullmatch(r"[0-9]+\.[0-9]+\.[0-9]+(\.dev[0-9]+)?", release):
        return f"{command}  # in the source code of peerloom {release}"
    return f"{command}  # in the newest source code of peerloom"


def _find_pip_install() -> str:
    python = shlex.quote(sys.executable)
    # `importlib.util.find_spec` would make setuptools withdraw its distutils, which torch.compile needs.
    if importlib.machinery.PathFinder.find_spec("pip") is not None:
        return f"{python} -m pip install"
    if shutil.which("uv"):
        return f"uv pip install --python {python}"
    return f"{python} -m ensurepip && {python} -m pip install"
