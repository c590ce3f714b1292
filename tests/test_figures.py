"""Results are recorded with their origin, and the documentation's tables and charts are generated from them."""

import json
import re
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest
import torch

from benchmarks.harness import BenchmarkError, Report
from benchmarks.record import record, remove_folders
from docs import figures
from docs.charts import CURVES_HEIGHT, CURVES_WIDTH, loss_curves
from docs.figures import BLOCK, RESULTS, ROOT
from peer import __version__

needs_git = pytest.mark.skipif(not (ROOT / ".git").exists(), reason="not a clone")


def blocks() -> list[re.Match[str]]:
    return [block for page in figures.pages() for block in BLOCK.finditer(page.read_text())]


def test_tables_and_charts_are_up_to_date() -> None:
    assert not [*figures.updated_files()], "run: make docs"


def test_every_marker_is_well_formed() -> None:
    text = "".join(page.read_text() for page in figures.pages())
    assert len(re.findall(r"(?m)^<!-- *figure", text)) == len(re.findall(r"(?m)^<!-- *end", text)) == len(blocks())


def test_every_result_is_used() -> None:
    assert {*(ROOT / RESULTS).glob("*")} <= {path for block in blocks() for path in figures.result_files(block)}


def test_the_results_explain_every_week_that_has_failed() -> None:
    page = (ROOT / "docs" / "results.md").read_text()
    # The table of the weeks does not show violations, so the text must explain exactly those that were recorded.
    failures = "".join(
        str(json.loads(each.read_text())["result"]["failures"]) for each in ROOT.glob(f"{RESULTS}/weeks*")
    )
    text = page.partition("# A week of volunteers\n")[2].partition("\n#")[0]
    assert set(re.findall(r"seed (\d+)", failures)) == set(re.findall(r"seed (\d+)", text))


def test_a_block_is_replaced_once_its_result_is_recorded(tmp_path: Path) -> None:
    page = tmp_path / "benchmarks" / "README.md"
    page.parent.mkdir()
    page.write_text(
        "Before\n<!-- figure: table(codec) -->\nold\n<!-- end -->\nAfter\n<!-- figure: commands() -->\n<!-- end -->\n"
    )
    with pytest.raises(FileNotFoundError, match=r"codec\.json"):
        figures.updated_files(tmp_path)

    columns = {"codec": ("name", ""), "time s": ("s", ".1f"), "unused": ("other", "d")}
    report = Report("5 parameters", columns, [{"name": "a|b", "s": 1.26}, {"name": "c"}], ["a note"], ["too slow"])
    recorded = {"command": "python x.py", "version": "1.2", "is_dirty": False, "result": json.loads(report.to_json())}
    (tmp_path / RESULTS).mkdir(parents=True)
    (tmp_path / RESULTS / "codec.json").write_text(json.dumps(recorded))
    page.write_text(figures.updated_files(tmp_path)[page])
    assert [line for line in page.read_text().splitlines() if line] == [
        "Before",
        "<!-- figure: table(codec) -->",
        "5 parameters:",
        "| codec | time s |",
        "| --- | ---: |",
        "| a\\|b | 1.3 |",
        "| c |  |",
        "- a note",
        "- **Failed check:** too slow",
        "<sub>Raw: [codec](results/codec.json); [version and command](README.md#the-recorded-commands)</sub>",
        "<!-- end -->",
        "After",
        "<!-- figure: commands() -->",
        "| result | version | command |",
        "| --- | --- | --- |",
        "| [codec](results/codec.json) | 1.2 | `python x.py` |",
        "<!-- end -->",
    ]
    assert not figures.updated_files(tmp_path)


def test_a_swarm_is_compared_with_the_time_that_one_machine_needs() -> None:
    runs = [
        ("alone, 1", 10, 2.0),
        ("alone, 16", 160, 1.6),
        ("8, peerloom", 10, 1.8),
        ("8, Streaming DiLoCo", 20, 1.65),
    ]
    common = {"peers": 8, "sweeps": 500, "forecast": 9.0, "max_speedup": 8, "model_bytes": 140_000}
    keys = ("label", "seconds_simulated", "heldout_average")
    comparison = {"runs": [common | dict(zip(keys, each, strict=True), losses=[each[2]]) for each in runs]}
    table = figures.speedups(comparison, forecast=lambda row: 3.0)
    assert table.splitlines()[2:] == ["| 8 | 500 | 1.800 | 4.0 | 3.0 | -25% | 5.7 | 8.0 |"]
    assert all(f">{each}<" in figures.speedup_chart(comparison).svg for each in ("4.0", "5.7", "limit 8"))
    tried = {"runs": [dict(zip(keys, each, strict=True)) for each in [("8, a", 10, 1.9), ("8, b", 10, 1.5)]]}
    assert figures.settings(comparison, tried).splitlines()[2:] == ["| 8 | 2.0, 16.0 |"]


def test_parts_of_a_comparison_are_joined_by_run_and_seed() -> None:
    def comparison(*runs: tuple[str, list[int], list[float]]) -> figures.Result:
        return {"runs": [{"label": label, "seeds": seeds, "losses": losses} for label, seeds, losses in runs]}

    first = comparison(("kept", [0], [1.0]), ("both", [0, 2], [2.0, 9.0]))
    second = comparison(("both", [1, 2], [3.0, 7.0]), ("new", [0], [5.0]))
    joined = {row["label"]: row for row in figures.join_comparisons(first, second)["runs"]}
    assert {label: row["losses"] for label, row in joined.items()} == {"kept": [1], "both": [2, 3, 7], "new": [5]}
    assert joined["both"]["heldout_average"] == 4


def test_curves_share_their_axes_and_show_an_interruption() -> None:
    runs = {"ann": [[(0, 9.0), (10, 3.0)], [(30, 2.5), (40, 2.0)]], "ben": [[(20, 2.5), (40, 2.0)]]}
    chart = ElementTree.fromstring(loss_curves("Title", "Subtitle", {"": runs}, {}, 1.5))
    curves = [
        [[*map(float, each.split(","))] for each in line.attrib["points"].split()]
        for line in chart.findall("{*}polyline")
    ]
    right, bottom = curves[-1][-1]
    relative = [[((right - x) / CURVES_WIDTH, (bottom - y) / CURVES_HEIGHT) for x, y in curve] for curve in curves]
    assert relative == [[(0.5, 0.5), (0, 0)], [(0.75, 1)], [(0.25, 0.5), (0, 0)]]


def test_the_papers_methods_are_compared_at_their_best_learning_rates() -> None:
    losses = {
        "8 peers: DiLoCo, lr 1": 2.5,
        "8 peers: DiLoCo, lr 2": 2.0,
        "8 peers: GASLoC, one partner, lr 1": 2.1,
        "8 peers: GASLoC, one partner, lr 2": None,
        "LoRDO: peerloom, lr 1": 1.0,
    }
    runs = [{"label": label, "heldout_average": loss, "bytes_per_round": 7000} for label, loss in losses.items()]
    assert figures.gasloc({"runs": runs}).splitlines()[2:] == [
        "| 8 peers | DiLoCo | 1, **2** | 7 | 2.000 |  |  |",
        "|  | GASLoC, one partner | **1**, 2 | 7 | 2.100 | +5.0% | +1.2% |",
    ]
    assert figures.lordo({"runs": runs}).splitlines()[2:] == ["| LoRDO | peerloom | **1** | 7 | 1.000 |"]


def race_report(network: str, *runs: tuple[str, str, int, float | None]) -> dict[str, Any]:
    """Return a result of race.py from the method, setting, seed and loss of its runs. The loss falls by 0.2 in each."""
    rows = [
        {"network": "none" if method == "alone" else network, "peers": 1 if method == "alone" else 4, "seconds": 240}
        | {"method": method, "description": setting, "seed": seed, "loss": loss}
        | ({"curve": [loss + 0.2, loss]} if loss else {})
        for method, setting, seed, loss in (("alone", "a", 0, 2.25), *runs)
    ]
    return dict(json.loads(Report("Race", {"method": ("method", "")}, rows).to_json()))


def test_the_first_seed_selects_the_setting_of_a_method_in_the_race() -> None:
    runs = [("peerloom", "a", 0, 2.1), ("peerloom", "b", 0, 2.0), ("peerloom", "b", 1, 2.4), ("peerloom", "b", 2, 1.9)]
    reports = race_report("fast", *runs), race_report("slow", ("diloco", "a", 0, None), ("diloco", "b", 0, 3.0))
    assert figures.race(*reports).splitlines()[4:] == [
        "|  | one machine | 2.250 |  |",
        "| Fast network | peerloom | 2.100 | 2.000, 2.400, 1.900 |",
        "| Slow network | torchft DiLoCo | 3.000 |  |",
    ]


def test_a_summary_of_honest_swarms_does_not_hide_the_worst() -> None:
    keys = ("peers", "exchanges", "refused", "accused", "replacements")
    rows = [dict(zip(keys, each, strict=True)) for each in [(2, 10, 0.0, 0, 1), (2, 30, 0.1, 1, 1), (3, 5, 0.0, 0, 0)]]
    summary = figures.refusals(json.loads(Report("Honest", {}, rows).to_json()))
    assert summary.splitlines()[4:] == ["| 2 | 40 | 10.0% | 1 | 2 |", "| 3 | 5 | 0.0% | 0 | 0 |"]


def test_the_races_panels_have_the_same_axes_and_the_same_baseline() -> None:
    reports = race_report("fast", ("peerloom", "a", 0, 2.0)), race_report("slow", ("diloco", "a", 0, 2.5))
    lines = ElementTree.fromstring(figures.race_chart(*reports).svg).findall("{*}polyline")
    alone, ours, alone_again, theirs = (
        torch.tensor([list(map(float, point.split(","))) for point in each.attrib["points"].split()]) for each in lines
    )
    assert ["stroke-dasharray" in each.attrib for each in lines] == [True, False, True, False]
    torch.testing.assert_close(alone[:, 1], (ours[:, 1] + theirs[:, 1]) / 2, atol=0.1, rtol=0)
    assert alone_again[:, 1].equal(alone[:, 1]) and ours[:, 0].max() < theirs[:, 0].min()
    assert ours[1, 0] > ours[0, 0] and ours[1, 1] > ours[0, 1]  # The y axis of SVG points down.


def test_a_chart_is_a_file_that_can_be_out_of_date(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(figures.FIGURES, "bars", lambda result: figures.Chart(f"<svg>{result}</svg>", "Bars"))
    for folder in (RESULTS, figures.PICTURES):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / RESULTS / "a.json").write_text('{"command": "x", "version": "1", "is_dirty": true, "result": 7}')
    page, picture = tmp_path / "docs" / "results.md", tmp_path / figures.PICTURES / "bars.svg"
    page.write_text("<!-- figure: bars(a) -->\n<!-- end -->\n<!-- figure: commands() -->\n<!-- end -->\n")
    page.write_text(figures.updated_files(tmp_path)[page])
    assert "![Bars](pictures/bars.svg)" in page.read_text() and "uncommitted changes" in page.read_text()
    picture.write_text("<svg>6</svg>")
    assert figures.updated_files(tmp_path) == {picture: "<svg>7</svg>"}


@needs_git
def test_a_result_is_recorded_with_its_origin_and_without_local_paths(tmp_path: Path) -> None:
    script = tmp_path / "measure.py"
    script.write_text(
        "import json, sys\n"
        "print('noise of a library')\n"
        "print(json.dumps({'arguments': sys.argv[1:], 'loss': float('nan')}, indent=2))\n"
        "sys.exit(1)\n"
    )
    recorded = record(["python", str(script), "--data", str(tmp_path / "sotu.txt.gz")])
    assert recorded["command"] == "python measure.py --data sotu.txt.gz"
    assert recorded["result"] == {"arguments": ["--data", "sotu.txt.gz", "--json"], "loss": None}
    assert (recorded["version"], recorded["exit_status"]) == (__version__, 1)
    assert re.fullmatch(r"[0-9a-f]{40}", recorded["commit"])
    assert tmp_path.name not in json.dumps(recorded)


@needs_git
def test_a_command_without_a_result_is_not_recorded() -> None:
    with pytest.raises(BenchmarkError, match="exited with 3"):
        record(["python", "-c", "raise SystemExit(3)"])


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("--out=/var/tmp/runs", "--out=runs"),
        (f"{ROOT}/benchmarks/speedup.toml", "benchmarks/speedup.toml"),
        ("5 Mbit/s, 1/2/4 and https://example.org/a/b", "5 Mbit/s, 1/2/4 and https://example.org/a/b"),
    ],
)
def test_only_absolute_paths_are_shortened(text: str, expected: str) -> None:
    assert remove_folders(text) == expected
