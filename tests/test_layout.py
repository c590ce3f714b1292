"""Source tree rules: pure modules, no execution of data, and complete packages.

The rules for imports are in .importlinter.
"""

import ast
import re
import tomllib
from collections import defaultdict
from configparser import ConfigParser
from fnmatch import fnmatch
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
SOURCES = sorted([*ROOT.glob("peer/**/*.py"), *ROOT.glob("cli/**/*.py")])


def module(path: Path) -> str:
    parts = path.relative_to(ROOT).with_suffix("").parts
    name = ".".join(parts[:-1] if parts[-1] == "__init__" else parts)
    return f"peer.{name}" if parts[0] == "cli" else name


def test_the_command_line_is_imported_only_relatively() -> None:
    """import-linter does not see the name `peer.cli`, and the name `cli` exists only in a clone."""
    absolute = re.compile(r"^\s*((from|import) (peer\.)?cli|from peer import .*\bcli)\b", re.MULTILINE)
    assert [path for path in SOURCES if absolute.search(path.read_text())] == []


def test_peer_join_and_the_examples_use_no_private_attributes_of_the_library() -> None:
    daemon = [path for path in ROOT.glob("peer/lm/daemon/*.py") if path.stem not in ("diagnostics", "download")]
    scripts = [*ROOT.glob("examples/*.py"), *ROOT.glob("peer/integrations/*.py")]
    for path in (*daemon, ROOT / "cli/join.py", ROOT / "peer/lm/training/trainer.py", *scripts):
        assert not re.search(r"(swarm|optimizer|opt)\.(node|_)", path.read_text()), path


def test_no_two_classes_share_a_name() -> None:
    modules = defaultdict[str, list[str]](list)
    for path in ROOT.glob("peer/**/*.py"):
        for node in ast.parse(path.read_text()).body:
            if isinstance(node, ast.ClassDef) and path.parent.name != "wire":
                modules[node.name].append(module(path))
    assert {name: found for name, found in modules.items() if len(found) > 1} == {}


def test_a_pure_module_performs_no_io() -> None:
    contracts = ConfigParser()
    contracts.read(ROOT / ".importlinter")
    patterns = contracts["importlinter:contract:pure"]["source_modules"].split()
    pure = [path for path in SOURCES if any(fnmatch(module(path), each) for each in patterns)]
    assert len(pure) >= len(patterns)
    for path in pure:
        calls = {ast.unparse(node.func) for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.Call)}
        assert not calls & {"open", "print", "input", "torch.manual_seed", "torch.save"}, path


UNPICKLERS = {"pickle", "cPickle", "_pickle", "dill", "cloudpickle", "jsonpickle", "marshal", "shelve", "joblib"}
RUNS_CODE = re.compile(
    r"(eval|exec|compile|__import__|builtins\.\w+|torch\.load|torch\.hub\.\w+|torch\.jit\.load|runpy\.\w+"
    r"|yaml\.(load|load_all|unsafe_\w+|full_\w+)|os\.(system|popen)|subprocess\.get\w*output)"
)
MUST_BE_FALSE = {"trust_remote_code", "allow_pickle", "shell"}


def calls_that_run_data(source: str) -> list[str]:
    """Return the calls and imports that could execute data from a file or the network."""
    nodes = list(ast.walk(ast.parse(source)))
    calls = [node for node in nodes if isinstance(node, ast.Call)]
    modules = [alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names]
    modules += [node.module or "" for node in nodes if isinstance(node, ast.ImportFrom) and not node.level]
    return [
        *(name for name in modules if name.split(".")[0] in UNPICKLERS),
        *(name for call in calls if RUNS_CODE.fullmatch(name := ast.unparse(call.func))),
        *(
            ast.unparse(keyword)
            for call in calls
            for keyword in call.keywords
            if keyword.arg in MUST_BE_FALSE and ast.unparse(keyword.value) != "False"
        ),
    ]


def test_no_data_is_executed_as_code() -> None:
    """No unpickling, eval, shell, or remote model code."""
    sources = [*SOURCES, *ROOT.glob("benchmarks/**/*.py"), *ROOT.glob("compose/**/*.py")]
    assert {path.name: found for path in sources if (found := calls_that_run_data(path.read_text()))} == {}


@pytest.mark.parametrize(
    "line",
    [
        "import pickle",
        "from joblib import load",
        "torch.load(path)",
        "AutoConfig.from_pretrained(name, trust_remote_code=given)",
    ],
)
def test_code_that_would_execute_data_is_detected(line: str) -> None:
    assert calls_that_run_data(line)


def test_no_process_is_forked() -> None:
    """A child forked from a multithreaded process can deadlock on a lock held by another thread."""
    for path in SOURCES:
        text = path.read_text()
        words = set(re.findall(r"\w+", text))
        assert not words & {"fork", "forkpty", "preexec_fn"} and not {"DataLoader", "num_workers"} <= words, path
        if re.search(r"(import|from) (torch\.)?multiprocessing", text):
            assert "worker_pool" in words, path
        if "ProcessPoolExecutor" in words:
            assert 'ProcessPoolExecutor(processes, multiprocessing.get_context("spawn")' in text, path


def test_the_list_of_packages_is_complete() -> None:
    setuptools = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]
    assert setuptools["package-dir"] == {"peer": "peer", "peer.cli": "cli"}
    folders = {module(path) for path in SOURCES if path.name == "__init__.py"}
    with_code = {module(path).rpartition(".")[0] or "peer" for path in SOURCES if path.name != "__init__.py"}
    assert set(setuptools["packages"]) == folders
    assert with_code <= folders, "a folder without __init__.py"


def test_every_data_file_is_packaged() -> None:
    setuptools = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]
    patterns = [
        f"{package.replace('.', '/')}/{pattern}"
        for package, several in setuptools["package-data"].items()
        for pattern in several
    ]
    others = [
        path.relative_to(ROOT).as_posix()
        for path in ROOT.glob("peer/**/*")
        if path.is_file() and path.suffix not in (".py", ".pyi", ".pyc")
    ]
    assert others
    assert [name for name in others if not any(fnmatch(name, pattern) for pattern in patterns)] == []
