"""The reference pages are generated from the code, and a stale page is noticed."""

import re

import pytest

import peer
from docs import reference
from peer.net.limits import MAX_STREAMS_PER_PEER
from tests.support.markdown import ROOT, rows


def test_the_reference_pages_are_up_to_date() -> None:
    assert not [*reference.updated_files()], "run: make docs"


def test_every_marker_is_well_formed() -> None:
    for page in ROOT.glob("docs/*.md"):
        text = page.read_text()
        assert len(re.findall(r"<!-- */?reference", text)) == 2 * len(reference.BLOCK.findall(text)), page.name


def test_every_limit_is_taken_from_its_constant() -> None:
    limits = rows("limits.md", "Resource limits")
    assert len(reference.LIMIT.findall(reference.LIMITS_PAGE.read_text())) == len(limits) > 10
    row = "| Streams | {} | `peer.net.limits.MAX_STREAMS_PER_PEER` |"
    assert reference.generate_limits(row.format(0)) == row.format(MAX_STREAMS_PER_PEER)


def test_a_stale_table_is_replaced() -> None:
    page = "Before\n<!-- reference: keys(peer.OuterConfig) -->\n| `old` | |\n<!-- /reference -->\nAfter\n"
    generated = reference.generate_page(page)
    assert re.findall(r"(?m)^\| `(\w+)`", generated) == [*peer.OuterConfig.__annotations__]
    assert generated.startswith("Before\n") and generated.endswith("\nAfter\n")


def test_the_api_has_every_public_name() -> None:
    assert {*peer.__all__} <= {*re.findall(r"(?m)^## `peer\.(\w+)", (ROOT / "docs" / "api.md").read_text())}


@pytest.mark.parametrize(("kind", "internal"), [(peer.Swarm, {"node"}), (peer.Optimizer, set())])
def test_the_api_has_every_method_of_the_main_classes(kind: type, internal: set[str]) -> None:
    documented = re.findall(rf"(?m)^### `{kind.__name__}\.(\w+)`", (ROOT / "docs" / "api.md").read_text())
    assert {*documented} == {name for name in vars(kind) if not name.startswith("_")} - internal
