"""Check for the C compiler with which Triton builds the launchers of its GPU kernels.

install.sh runs this module before anything else is installed, and it prints a warning if one is due.
"""

import os
import shutil
import sys
import sysconfig
from pathlib import Path

PACKAGES = {
    "apt-get": ("install", "build-essential", "python{}-dev"),
    "dnf": ("install", "gcc", "python{}-devel"),
    "pacman": ("-S", "gcc", "python"),
}
"""For each package manager: its command, the package of the compiler, and that of Python's headers."""


def compiler_warning() -> str | None:
    """Return what keeps torch.compile from working on a GPU, and how to install it, or None if nothing does."""
    manager = next(filter(shutil.which, PACKAGES), "apt-get")
    verb, compiler, headers = PACKAGES[manager]
    missing = {}
    if not any(map(shutil.which, [os.environ["CC"]] if os.environ.get("CC") else ["gcc", "clang"])):
        missing["a C compiler"] = compiler
    if not Path(sysconfig.get_path("include"), "Python.h").exists():
        missing["Python's headers"] = headers.format(sysconfig.get_python_version())
    if not missing:
        return None
    remedy = f"run: sudo {manager} {verb} {' '.join(missing.values())}"
    if "a C compiler" in missing and os.environ.get("CC"):
        remedy = f"unset CC, because '{os.environ['CC']}' is not a program"
    return f"training on a GPU is slower without torch.compile, which needs {' and '.join(missing)}; {remedy}"


if __name__ == "__main__":
    if warning := compiler_warning():
        print(f"peerloom: warning: {warning}", file=sys.stderr)
