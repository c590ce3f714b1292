"""The tables, names, numbers and examples in docs/ match the code."""

import ast
import doctest
import importlib
import re
from collections.abc import Iterator
from dataclasses import asdict, fields
from pathlib import Path
from typing import get_args

from peer.averaging.protocol import TABLE, ExchangeEvent
from peer.errors import REASONS
from peer.net.records.member import Claims, Member
from peer.net.records.summary import StateSummary
from peer.net.wire.peer_pb2 import DESCRIPTOR
from peer.simulation.config import ALGORITHMS, SYNCHRONOUS, Graph, Grid
from peer.simulation.network_model import Links
from tests.support.markdown import ROOT, SIMULATOR_PAGE, rows, section

REASON_POSITIONS = {"Refusal": 0, "ProtocolError": 0, "mark_lost": 0, "Skip": 2}
"""Functions and classes that take a reason, and its argument position."""


def names(text: str) -> set[str]:
    """Return the inline code spans."""
    return set(re.findall(r"`([\w-]+)`", text))


def example(page: str, heading: str, words: str) -> str:
    """Return the indented block of a section that contains these words."""
    blocks: list[str] = re.findall(r"(?:^    .*\n|^\n(?=    ))+", section(page, heading), re.MULTILINE)
    return next(block for block in blocks if words in block)


def test_docstring_examples_run() -> None:
    paths = [path.relative_to(ROOT) for path in ROOT.glob("peer/**/*.py") if ">>> " in path.read_text()]
    results = [doctest.testmod(importlib.import_module(".".join(path.with_suffix("").parts))) for path in paths]
    assert results and all(result.attempted and not result.failed for result in results)


# ---------------------------------------------------------------- protocol.md


def test_documented_state_table_matches_the_code() -> None:
    printed = {(phase, event): after for phase, event, after in rows("protocol.md", "The state table")}
    assert printed == {(phase.value, event.value): after.value for (phase, event), after in TABLE.items()}


def test_the_loss_of_a_partner_is_documented_for_every_phase() -> None:
    printed = {phase: after for phase, after, _ in rows("protocol.md", "When a partner is lost")}
    assert printed == {phase.value: TABLE.get((phase, ExchangeEvent.LOST), phase).value for phase, _ in TABLE}


def test_the_listed_reasons_are_those_that_the_code_gives() -> None:
    given: set[str] = set()
    for path in (ROOT / "peer").rglob("*.py"):
        if path.name in ("schedule.py", "dht.py"):  # these refuse a run's settings, and DHT records
            continue
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Call):
                given.update(reasons(node))
    assert given == REASONS.keys()


def reasons(call: ast.Call) -> Iterator[str]:
    """Yield the constants that a call passes as a reason."""
    name = call.func.attr if isinstance(call.func, ast.Attribute) else getattr(call.func, "id", "")
    position = REASON_POSITIONS.get(name, len(call.args))
    arguments = call.args[position : position + 1]
    arguments += [keyword.value for keyword in call.keywords if keyword.arg == "reason" and name in ("Abort", "Skip")]
    for argument in arguments:
        for node in ast.walk(argument):
            if isinstance(node, ast.Constant) and isinstance(node.value, str) and node.value:
                yield node.value


# ---------------------------------------------------------------- security.md


DERIVED = {
    "claims": ["Record.loss", "Record.tokens_per_s", "Record.up_bits_per_s", "Record.partners"],
    "state": ["Record.summary"],
    "signed": ["SignedRecord.record"],
    "version": ["Record.protocol", "Record.release"],
    "validation": ["Summary.loss", "Summary.loss_round", "Summary.dataset"],
    "weights": ["Summary.untrained"],
}
"""The sources of those attributes of the record classes that are not named after a field of the protocol."""


def test_every_claim_that_a_peer_can_make_is_documented() -> None:
    sent = set[str]()
    for name, message in DESCRIPTOR.message_types_by_name.items():
        # The fields of a `oneof`, and messages without fields, only say which kind of message follows.
        parts = {each.name for each in message.fields}
        parts = {"body", "ticket", "sent_s", "echo"} if name == "Message" else parts
        sent |= {f"{name}.{part}" for part in parts} or {name}
    for kind, message_name in ((Member, "Record"), (Claims, "Record"), (StateSummary, "Summary")):
        for attribute in fields(kind):
            sent.update(DERIVED.get(attribute.name, [f"{message_name}.{attribute.name}"]))
    table = rows("security.md", "Claims")
    assert {name for row in table for name in re.findall(r"`([\w.]+)`", row[0])} == sent
    assert all(len(row) == 3 and all(row) for row in table)


# ---------------------------------------------------------------- the simulator


def test_every_algorithm_and_graph_of_the_simulator_is_documented() -> None:
    assert {name for row in rows(SIMULATOR_PAGE, "Algorithms") for name in names(row[0])} == set(ALGORITHMS)
    graphs = section(SIMULATOR_PAGE, "Algorithms").partition("`--graph`")[2].partition("In a grid")[0]
    assert names(graphs) == set(get_args(Graph))


def test_documented_outer_constants_match_the_code() -> None:
    constants = {row[0].strip("`"): row[2] for row in rows(SIMULATOR_PAGE, "Algorithms")}
    for name in ("gasloc", "diloco", "diloco-4bit", "diloco-2bit"):
        outer = asdict(SYNCHRONOUS[name])
        assert constants[name] == f"η {outer['lr']:g}, γ {outer['momentum']:g}"


def test_documented_links_file_and_grid_can_be_parsed(tmp_path: Path) -> None:
    (tmp_path / "links.toml").write_text(example(SIMULATOR_PAGE, "Time", "[[peers]]"))
    assert [link.up_mbit for link in Links.load(tmp_path / "links.toml", 9).peers] == [20.0] * 7 + [1.0, 20.0]
    (tmp_path / "grid.toml").write_text(example(SIMULATOR_PAGE, "Grids", "[[run]]"))
    grid = Grid.load(tmp_path / "grid.toml")
    assert (grid.seeds, len(grid.experiments)) == ((0, 1, 2), 3 * (1 + 4))
