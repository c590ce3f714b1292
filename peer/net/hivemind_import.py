"""Import a private copy of hivemind's DHT modules under a different package name.

`import hivemind` loads torch (which takes 2.4 s and 200 MB of memory), although a bootstrap node does not need torch.
The import also changes torch's sharing strategy and the logging configuration of the process. The private copy has none
of these side effects and can be patched without affecting a program that uses hivemind itself.

Every workaround that depends on how hivemind's files are written is in this module. tests/net/test_hivemind_import.py
fails if a new version of hivemind defeats one of them.
"""

import asyncio
import builtins
import importlib
import importlib.util
import logging
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType, SimpleNamespace
from typing import Any

from peer.net.dht_time import dht_time

PACKAGE = "_peer_hivemind"

# This logger is detached from the logger hierarchy because hivemind logs a traceback whenever a node leaves.
_SILENT = logging.Logger(PACKAGE, logging.CRITICAL + 1)
_LOGGING = {
    "get_logger": lambda _: _SILENT,
    "loglevel": "ERROR",
    "python_level_to_golog": str,
    "golog_level_to_python": lambda _: logging.DEBUG,
}


def import_hivemind(name: str) -> Any:
    """Return the private copy of the module `hivemind.<name>`."""
    if _Importer not in sys.meta_path:
        sys.meta_path.insert(0, _Importer)
    return importlib.import_module(f"{PACKAGE}.{name}")


class _Importer(SourceFileLoader):
    """Importer that finds and loads the modules of `PACKAGE` from hivemind's installed files."""

    @classmethod
    def find_spec(cls, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name.partition(".")[0] != PACKAGE:
            return None
        spec = importlib.util.find_spec("hivemind") if name == PACKAGE else PathFinder.find_spec(name, path)
        if spec is None or spec.origin is None:
            return spec
        loader: Any = cls(name, spec.origin)
        return importlib.util.spec_from_file_location(name, spec.origin, loader=loader)

    def exec_module(self, module: ModuleType) -> None:
        namespace = vars(module)
        namespace["__builtins__"] = {**vars(builtins), "__import__": _redirect_import}
        match self.name.removeprefix(PACKAGE):
            case "" | ".dht":
                pass  # skip __init__.py of these packages because it imports torch
            # This package also imports torch, so only the exports that the DHT needs are defined.
            case ".utils":
                serializer = import_hivemind("utils.serializer")
                namespace.update(_LOGGING, get_dht_time=dht_time)
                namespace.update({name: getattr(serializer, name) for name in ("MSGPackSerializer", "SerializerBase")})
            case ".utils.logging":
                namespace.update(_LOGGING)
            case ".utils.timed_storage":
                super().exec_module(module)
                # Use the shared DHT clock so that nodes with different system clocks can find each other.
                namespace["get_dht_time"] = dht_time
            case ".dht.traverse":
                super().exec_module(module)
                namespace["asyncio"] = _asyncio_with_disposable_tasks()
            case _:
                super().exec_module(module)


def _asyncio_with_disposable_tasks() -> SimpleNamespace:
    """Return a stand-in for `asyncio` whose tasks can be abandoned silently.

    A lookup that is cancelled, because nodes have vanished, leaves dozens of idle tasks to the garbage collector.
    """

    def create_task(work: Any) -> Any:
        task: Any = asyncio.create_task(work)
        task._log_destroy_pending = False
        return task

    return SimpleNamespace(**vars(asyncio) | {"create_task": create_task})


def _redirect_import(name: str, *args: Any, **kwargs: Any) -> ModuleType:
    """Replacement for `__import__` that redirects imports of `hivemind` to the private copy."""
    if name.partition(".")[0] == "hivemind":
        name = PACKAGE + name.removeprefix("hivemind")
    elif name == "multiprocessing":  # It is imported only for a lock, which would start a resource tracker process.
        name = "threading"
    return importlib.__import__(name, *args, **kwargs)
