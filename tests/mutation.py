"""Change the code that decides about votes, endings and states in small ways, and list what no test notices.

    python -m tests.mutation                  all sampled mutants
    python -m tests.mutation 3 17 --quick     two of them, with only the tests of their own modules

The sources are not modified. Each mutant runs in a fork of this process, which has imported the large libraries, and
stops at the first failure. The libraries for mutation testing either start a process per mutant or skip decorated
definitions, such as properties and data classes.

A mutant may survive because it changes no behavior, such as one that compares two times by `<=` instead of `<`.
"""

import argparse
import ast
import os
import random
import signal
import sys
from collections.abc import Iterator
from importlib import import_module
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType
from typing import NamedTuple
from unittest.mock import patch

import pytest
import torch

from tests.support.fork_server import LIBRARIES

ROOT = Path(__file__).parents[1]
CPU_S = 300
"""A mutant that uses more CPU time in a single test is in an endless loop, and counts as caught."""


class Target(NamedTuple):
    """A module, its number of mutants, its own tests, and the functions to change (by default, all)."""

    path: str
    mutants: int
    tests: str
    functions: tuple[str, ...] = ()


TARGETS = (
    Target("membership/quorum.py", 14, "membership/test_quorum.py node/test_verdict.py"),
    Target("node/verdict.py", 5, "node/test_verdict.py node/test_slow_ending.py"),
    Target(
        "node/ending.py",
        9,
        "node/test_ending_rules.py node/test_late_partners.py node/test_slow_ending.py library/test_ending.py",
    ),
    Target("statesync/replacement.py", 14, "statesync/test_replacement.py"),
    Target("statesync/replacer.py", 4, "statesync/test_replacer.py", ("replace_state", "_adopt", "consider")),
    Target("replica/replica.py", 4, "statesync/test_replacer.py", ("load_state", "catch_up", "set_round")),
)
OTHER_TESTS = "statesync replica membership run node lm/daemon library histories"

_SWAPS: dict[type[ast.AST], type[ast.AST]] = {
    ast.Lt: ast.LtE,
    ast.LtE: ast.Gt,
    ast.Gt: ast.GtE,
    ast.GtE: ast.Lt,
    ast.Eq: ast.NotEq,
    ast.NotEq: ast.Eq,
    ast.Is: ast.IsNot,
    ast.IsNot: ast.Is,
    ast.In: ast.NotIn,
    ast.NotIn: ast.In,
    ast.Add: ast.Sub,
    ast.Sub: ast.Add,
    ast.Mult: ast.Div,
    ast.Div: ast.Mult,
}


class Mutant(NamedTuple):
    """One change to the source of a target."""

    target: Target
    line: int
    before: str
    after: str
    source: str


def variants(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the small changes of one node."""
    match node:
        case ast.Compare(left, [operator], others):
            yield ast.Compare(left, [_SWAPS[type(operator)]()], others)  # type: ignore[list-item]
        case ast.BinOp(left, operator, right) if type(operator) in _SWAPS:
            yield ast.BinOp(left, _SWAPS[type(operator)](), right)  # type: ignore[arg-type]
        case ast.BoolOp(operator, values):
            for index in range(len(values)):
                yield ast.BoolOp(operator, [*values[:index], *values[index + 1 :]])
        case ast.UnaryOp(ast.Not(), operand):
            yield operand
        case ast.Constant(bool(value)):
            yield ast.Constant(not value)
        case ast.Expr(ast.Call() | ast.Await()) | ast.Assign([ast.Attribute()]) if "logger" not in ast.unparse(node):
            yield ast.Pass()


def sample_mutants(target: Target, seed: int) -> list[Mutant]:
    """Return a random sample of the mutants of a target."""
    source = (ROOT / "peer" / target.path).read_bytes()
    starts = [0, *(index + 1 for index, byte in enumerate(source) if byte == ord("\n"))]
    functions = [
        each for each in ast.walk(ast.parse(source)) if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)
    ]
    chosen = [each for each in functions if each.name in (target.functions or [each.name])]
    found = set()
    for node in (node for function in chosen for statement in function.body for node in ast.walk(statement)):
        for changed in variants(node):
            assert isinstance(node, ast.expr | ast.stmt) and node.end_lineno and node.end_col_offset
            after = ast.unparse(changed) if isinstance(changed, ast.stmt) else f"({ast.unparse(changed)})"
            head = source[: starts[node.lineno - 1] + node.col_offset].decode()
            tail = source[starts[node.end_lineno - 1] + node.end_col_offset :].decode()
            found.add(Mutant(target, node.lineno, ast.unparse(node), after, head + after + tail))
    return sorted(random.Random(seed).sample(sorted(found), target.mutants))


class CpuLimit:
    """A plugin of pytest that kills the process once a test has used `CPU_S`."""

    def pytest_runtest_setup(self) -> None:
        signal.setitimer(signal.ITIMER_PROF, CPU_S)


def survives(mutant: Mutant, tests: str) -> bool:
    """Return whether the tests in some files or folders pass with a mutant."""
    if pid := os.fork():
        return os.waitpid(pid, 0)[1] == 0
    real = SourceFileLoader.get_code

    def get_code(loader: SourceFileLoader, name: str) -> CodeType | None:
        is_target = Path(loader.path) == ROOT / "peer" / mutant.target.path
        return compile(mutant.source, loader.path, "exec") if is_target else real(loader, name)

    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
    with patch.object(SourceFileLoader, "get_code", get_code):
        paths = [str(ROOT / "tests" / each) for each in tests.split()]
        options = ["-x", "-m", "not release and not realtime", "-p", "no:cacheprovider", "--assert=plain"]
        os._exit(pytest.main([*options, *paths], [CpuLimit()]))


def main() -> None:
    """Run the command. The exit code is 1 if a mutant has survived."""
    parser = argparse.ArgumentParser(prog="python -m tests.mutation", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("numbers", type=int, nargs="*", help="the mutants to run (default: all)")
    parser.add_argument("--seed", type=int, default=0, help="selects the sample")
    parser.add_argument("--quick", action="store_true", help="run only the tests of the changed module")
    options = parser.parse_args()
    torch.set_num_threads(1)
    os.environ["HF_HUB_OFFLINE"] = "1"  # These libraries read it before tests/conftest.py can set it.
    for name in LIBRARIES:
        import_module(name)
    mutants = [mutant for target in TARGETS for mutant in sample_mutants(target, options.seed)]
    for target in {mutants[number].target for number in options.numbers} or TARGETS:
        unchanged = Mutant(target, 0, "", "", (ROOT / "peer" / target.path).read_text())
        if not survives(unchanged, target.tests):
            sys.exit(f"these tests fail without a mutant: {target.tests}")
    survivors = []
    for number in options.numbers or range(len(mutants)):
        mutant = mutants[number]
        has_survived = survives(mutant, mutant.target.tests) and (options.quick or survives(mutant, OTHER_TESTS))
        survivors += [number] if has_survived else []
        where = f"{mutant.target.path}:{mutant.line}"
        print(number, "SURVIVED" if has_survived else "caught", where, mutant.before, "->", mutant.after, flush=True)
    print(f"{len(survivors)} mutants have survived:", *survivors)
    sys.exit(bool(survivors))


if __name__ == "__main__":
    main()
