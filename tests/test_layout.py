"""Source tree rules: layering, pure modules, no execution of data, complete packages, and no stray words."""

from __future__ import annotations

import ast
import re
import tomllib
from collections.abc import Iterable, Iterator
from fnmatch import fnmatch
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
SOURCES = sorted([*ROOT.glob("peer/**/*.py"), *ROOT.glob("cli/**/*.py")])

CLIENTS = ["cli", "simulation", "lm", "integrations", "monitoring"]
PUBLIC_MODULES = ["sampler", "scheduler", "optimizer", "auxiliary", "swarm"]
LAYERS = [
    *CLIENTS,
    *PUBLIC_MODULES,
    *("node", "statesync", "averaging", "replica", "membership", "run", "net", "system", "events", "errors"),
]
"""The packages and modules of peer/, top to bottom. Each may import only itself and the entries below it."""

PURE_MODULES = [
    "peer.averaging.clipping",
    "peer.averaging.codec",
    "peer.averaging.delta",
    "peer.averaging.divergence",
    "peer.averaging.negotiation",
    "peer.averaging.neighbors",
    "peer.averaging.pacing",
    "peer.averaging.partner_median",
    "peer.averaging.partners",
    "peer.averaging.protocol",
    "peer.averaging.reports",
    "peer.averaging.score",
    "peer.averaging.slices",
    "peer.averaging.trust",
    "peer.lm.data.batch_size",
    "peer.lm.export.agreement",
    "peer.lm.export.model_source",
    "peer.lm.machines",
    "peer.membership.credits",
    "peer.membership.quorum",
    "peer.membership.sampling",
    "peer.membership.shards",
    "peer.monitoring.upload",
    "peer.net.dht_keys",
    "peer.net.records.archive",
    "peer.net.records",
    "peer.net.tickets",
    "peer.net.version",
    "peer.node.convergence",
    "peer.node.verdict",
    "peer.replica.checkpoints.retention",
    "peer.replica.loss_monitor",
    "peer.replica.scratch",
    "peer.replica.state",
    "peer.run.access",
    "peer.run.amendment",
    "peer.run.forecast",
    "peer.statesync.blocks",
    "peer.statesync.donors",
    "peer.statesync.quantization",
    "peer.statesync.replacement",
]
"""The modules and whole packages that use no socket, clock, file or global random state."""

PURE_MAY_IMPORT = {
    *PURE_MODULES,
    *("peer.errors", "peer.system.units", "peer.net.wire", "torch", "numpy", "cachetools", "pydantic", "__future__"),
    *("base64", "bisect", "collections", "contextlib", "dataclasses", "enum", "functools", "hashlib", "heapq"),
    *("hmac", "itertools", "math", "re", "statistics", "struct", "typing", "warnings", "zlib", "peer.__version__"),
}

STRAY = re.compile(
    r"/work/|\bTODO\b|\bFIXME\b|\bXXX\b|\b(AI|LLM) (agent|session)|\bissue #?\d|class \w*Helper\b", re.IGNORECASE
)


def module(path: Path) -> str:
    parts = path.relative_to(ROOT).with_suffix("").parts
    name = ".".join(parts[:-1] if parts[-1] == "__init__" else parts)
    return f"peer.{name}" if parts[0] == "cli" else name


@cache
def imports(path: Path) -> set[str]:
    """Return the fully qualified names of all imports in a file, including nested ones."""
    package = module(path) if path.name == "__init__.py" else module(path).rpartition(".")[0]
    found: set[str] = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            found.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            above = package.split(".")[: len(package.split(".")) - node.level + 1] if node.level else []
            base = ".".join([*above, *([node.module] if node.module else [])])
            found.update(f"{base}.{alias.name}" for alias in node.names)
    return found


def layer(name: str) -> str | None:
    """Return the entry of LAYERS that a module belongs to; None for the package itself and other libraries."""
    parts = name.split(".")
    return parts[1] if parts[0] == "peer" and len(parts) > 1 and parts[1] in LAYERS else None


def test_layers_cover_all_packages_and_modules_of_peer() -> None:
    names = {module(path).split(".")[1] for path in SOURCES if module(path) != "peer"}
    assert names == set(LAYERS)


@pytest.mark.parametrize("path", sorted(ROOT.glob("peer/*/**/__init__.py")), ids=module)
def test_a_package_says_where_to_start_reading(path: Path) -> None:
    start = re.search(r"Start with `(\w+)`", ast.get_docstring(ast.parse(path.read_text())) or "")
    assert path.parent.name == "wire" or (start and path.with_name(f"{start[1]}.py").exists())


@pytest.mark.parametrize("path", SOURCES, ids=module)
def test_imports_run_downward(path: Path) -> None:
    importer = layer(module(path))
    for name in imports(path):
        assert name.split(".")[0] != "cli", f"{name} is installed as peer.cli"
        imported = layer(name)
        if importer is not None and imported is not None:
            assert LAYERS.index(importer) <= LAYERS.index(imported), f"{module(path)} imports {name}"


LANGUAGE_MODEL_LIBRARIES = {"transformers", "datasets", "tokenizers", "huggingface_hub", "peft"}
MACHINERY = (
    "peer.node",
    "peer.statesync",
    "peer.averaging",
    "peer.replica",
    "peer.membership",
    "peer.net.network",
    "peer.net.client",
)
READABLE = ("peer.node.config", "peer.node.download_limits", "peer.replica.checkpoints", "peer.replica.state")
"""The settings and the files of a peer, which a client may use although they belong to the machinery."""


def test_the_library_imports_no_client_and_nothing_about_language_models() -> None:
    for path in SOURCES:
        # The package's `__init__` only resolves `peer.integrations` when a script first uses it.
        if layer(module(path)) not in CLIENTS and path != ROOT / "peer/__init__.py":
            assert not {layer(name) or name.split(".")[0] for name in imports(path)} & {
                *CLIENTS,
                *LANGUAGE_MODEL_LIBRARIES,
            }, path


def test_peer_join_and_the_examples_train_through_the_public_api() -> None:
    daemon = [path for path in ROOT.glob("peer/lm/daemon/*.py") if path.stem not in ("diagnostics", "download")]
    scripts = [*ROOT.glob("examples/*.py"), *ROOT.glob("peer/integrations/*.py")]
    for path in (*daemon, ROOT / "cli/join.py", ROOT / "peer/lm/training/trainer.py", *scripts):
        assert not [name for name in imports(path) if is_within(name, MACHINERY) and not is_within(name, READABLE)], (
            path
        )
        assert not re.search(r"(swarm|optimizer|opt)\.(node|_)", path.read_text()), path


@pytest.mark.parametrize(("package", "other"), [("replica", "peer.net"), ("statesync", "peer.averaging")])
def test_a_package_is_independent_of_a_lower_one(package: str, other: str) -> None:
    names = {name for path in (ROOT / "peer" / package).rglob("*.py") for name in imports(path)}
    assert not [name for name in names if is_within(name, [other]) and not is_within(name, ["peer.net.records"])]


def test_nothing_assigns_to_a_replica_from_outside() -> None:
    assigned = [
        f"{module(path)}: {ast.unparse(node)}"
        for path in SOURCES
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
        if re.search(r"replica\.", ast.unparse(node))
    ]
    assert assigned == []


def is_within(name: str, modules: Iterable[str]) -> bool:
    """Return whether a qualified name is one of the modules or is defined inside one."""
    return any(f"{name}.".startswith(f"{each}.") for each in modules)


def test_every_listed_pure_module_exists() -> None:
    assert set(PURE_MODULES) <= {module(path) for path in SOURCES}


@pytest.mark.parametrize("path", [path for path in SOURCES if is_within(module(path), PURE_MODULES)], ids=module)
def test_a_pure_module_performs_no_io(path: Path) -> None:
    foreign = {name for name in imports(path) if not is_within(name, PURE_MAY_IMPORT)}
    assert not foreign
    calls = {ast.unparse(node.func) for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.Call)}
    assert not calls & {"open", "print", "input", "exec", "eval", "torch.manual_seed", "torch.save", "torch.load"}


@pytest.mark.parametrize(
    ("library", "only"),
    [
        ("hivemind", {"peer.net.hivemind_node", "peer.net.dht"}),
        ("grpc", {"peer.net.grpc_transport", "peer.net.nat_traversal", "peer.net.relay"}),
        ("datasets", set()),
    ],
)
def test_a_network_library_is_imported_in_few_modules(library: str, only: set[str]) -> None:
    users = {module(path) for path in SOURCES if any(name.split(".")[0] == library for name in imports(path))}
    assert users - {"peer.net.wire.peer_pb2_grpc"} <= only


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
        if words & {"multiprocessing", "ProcessPoolExecutor"}:  # on Linux their default is to fork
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


def texts() -> Iterator[Path]:
    endings = {".py", ".pyi", ".md", ".toml", ".txt", ".proto", ".yml", ".yaml", ".json", ".in", ""}
    for top in ("peer", "cli", "tests", "proto", "docs", "benchmarks", "compose", "examples", ".ci"):
        for path in (ROOT / top).rglob("*"):
            hidden = "__pycache__" in path.parts or "assets" in path.parts
            if path.is_file() and path.suffix in endings and not hidden:
                yield path
    yield from (path for path in ROOT.iterdir() if path.is_file() and path.suffix in endings)


def test_no_stray_words() -> None:
    found = [
        f"{path.relative_to(ROOT)}:{number}: {line.strip()}"
        for path in texts()
        if path != Path(__file__) and path.name not in ("LICENSE", ".git")
        for number, line in enumerate(path.read_text().splitlines(), 1)
        if STRAY.search(line)
    ]
    assert found == []


def test_no_module_has_a_vague_name() -> None:
    vague = {"utils", "util", "helpers", "helper", "common", "misc", "manager", "handlers"}
    assert [path for path in SOURCES if path.stem in vague] == []
