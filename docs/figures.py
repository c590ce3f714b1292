"""Generate the tables and charts of the documentation from benchmarks/results: `python -m docs.figures`.

A page marks each of them with a function of this module and the names of its results:

    <!-- figure: table(exchange) -->
    <!-- end -->

The text in between is replaced by the function's output. Except in the main README, a table links to its results.
Comparisons of one grid that were recorded in parts are joined with a plus sign, as in `speedups(first + second)`.
`commands()` takes no names, and lists the version and the command of every result.
"""

import json
import math
import os
import re
import textwrap
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import reduce
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from docs.charts import Curve, Speedups, loss_curves, speedup_bars
from peer.simulation import runner
from peer.simulation.config import Grid
from peer.simulation.results import interpolate_speedup

ROOT = Path(__file__).resolve().parents[1]
COMMANDS_PAGE = "benchmarks/README.md"
PAGES = ("README.md", "docs/*.md", COMMANDS_PAGE)
RESULTS = Path("benchmarks", "results")
PICTURES = Path("docs", "pictures")
BLOCK = re.compile(
    r"(?ms)^(?P<marker><!-- figure: (?P<figure>\w+)\((?P<names>[\w,+ ]*)\) -->)$(?P<text>.*?)^<!-- end -->$"
)

Result = Mapping[str, Any]
"""What a benchmark prints with `--json`, usually a `benchmarks.harness.Report`."""

Row = Mapping[str, Any]

GASLOC_LOSSES = {
    "8 peers": {"DiLoCo": 3.30, "GASLoC, two partners": 3.32, "GASLoC, one partner": 3.34, "DAdam, two partners": 3.48},
    "16 peers": {"DiLoCo": 3.40, "GASLoC, two partners": 3.45, "GASLoC, one partner": 3.49},
}
"""Validation losses in the GASLoC paper (arXiv:2606.11081), for 134M parameters and 30 steps per round."""

RACE_METHODS = {
    "alone": "one machine",
    "peerloom": "peerloom",
    "diloco": "torchft DiLoCo",
    "hivemind": "hivemind",
    "ddp": "PyTorch DDP",
}
RACE_NETWORKS = {"fast": "Fast network", "slow": "Slow network", "faulty": "Slow peer and crash"}


class Chart(NamedTuple):
    """A picture, which is saved under the name of its function, and the text that stands in for it."""

    svg: str
    description: str


# ---------------------------------------------------------------- figures


def table(report: Result, *others: Result) -> str:
    """Return a report as the benchmark prints it, with its notes and failed checks. Other reports add their rows."""
    reports = (report, *others)
    rows = [row for each in reports for row in each["rows"]]
    return paragraphs(wrap(f"{report['title']}:"), markdown(report["columns"], rows), *map(remarks, reports))


def discussed(report: Result) -> str:
    """Return a table without its failed checks, which the text beside it has to discuss."""
    return table({**report, "failures": []})


def grid(comparison: Result) -> str:
    """Return the losses of `peer simulate compare`."""
    columns = {
        "run": ("label", ""),
        "parameters": ("parameters", ","),
        "tokens": ("tokens", ",.0f"),
        "sweeps": ("sweeps", ",.0f"),
        "validation loss": ("heldout_average", ".3f"),
        "difference, %": ("difference_percent", "+.1f"),
    }
    rows = [
        row
        | {"parameters": row["model_bytes"] // 4}
        | {key: row[key] or None for key in ("sweeps", "difference_percent")}
        for row in comparison["runs"]
    ]
    return markdown(columns, rows)


def gasloc(comparison: Result) -> str:
    """Return the experiments of published.toml that follow the GASLoC paper."""
    return _experiments([row for row in comparison["runs"] if not row["label"].startswith("LoRDO")])


def lordo(comparison: Result) -> str:
    """Return the experiments of published.toml that use LoRDO."""
    return _experiments([row for row in comparison["runs"] if row["label"].startswith("LoRDO")])


def _experiments(runs: Sequence[Row]) -> str:
    """Compare each method's best run with its experiment's first method. Labels are "EXPERIMENT: METHOD, lr RATE"."""
    experiments: dict[str, dict[str, dict[str, Row]]] = defaultdict(lambda: defaultdict(dict))
    for run in runs:
        experiment, method, rate = re.split(": |, lr ", run["label"])
        experiments[experiment][method][rate] = run
    rows = []
    for experiment, methods in experiments.items():
        published = GASLOC_LOSSES.get(experiment, {})
        reference = None
        for method, by_rate in methods.items():
            loss, best = min((run["heldout_average"] or math.inf, rate) for rate, run in by_rate.items())
            rates = [f"**{rate}**" if rate == best else rate for rate in by_rate]
            row = {**by_rate[best], "method": method, "rates": ", ".join(rates)}
            if reference is None:
                reference = loss
                row["experiment"] = experiment
            else:
                row["gap"] = loss / reference - 1
                row["published"] = published[method] / published["DiLoCo"] - 1 if method in published else None
            rows.append(row | {"sent_kb": row["bytes_per_round"] / 1000})
    columns = {
        "experiment": ("experiment", ""),
        "method": ("method", ""),
        "learning rates": ("rates", ""),
        "tokens": ("tokens", ",.0f"),
        "kB sent per peer and round": ("sent_kb", ",.0f"),
        "validation loss": ("heldout_average", ".3f"),
        "gap": ("gap", "+.1%"),
        "gap in the paper": ("published", "+.1%"),
    }
    return markdown(columns, rows)


def projection(comparison: Result) -> str:
    """Return one row for each pair of runs in projection.toml, the first of which has no projection."""
    columns = {
        "optimizer": ("optimizer", ""),
        "its state, kB": ("state", ",.0f"),
        "upload in sweeps, without and with": ("sweeps", ""),
        "loss with slices only": ("plain", ".3f"),
        "with the projection": ("projected", ".3f"),
        "change by seed": ("changes", ""),
    }
    rows = [
        {
            "optimizer": plain["label"].partition(",")[0],
            "state": plain["optimizer_bytes"] / 1000,
            "sweeps": f"{plain['sweeps']:.1f}, {projected['sweeps']:.1f}",
            "plain": plain["heldout_average"],
            "projected": projected["heldout_average"],
            "changes": ", ".join(
                f"{b / a - 1:+.1%}" for a, b in zip(plain["losses"], projected["losses"], strict=True)
            ),
        }
        for plain, projected in zip(comparison["runs"][::2], comparison["runs"][1::2], strict=True)
    ]
    return markdown(columns, rows)


def _current_forecast(row: Row) -> float | None:
    """Return what today's formula forecasts for a recorded run of speedup.toml or wide.toml."""
    grids = [Grid.load(ROOT / "benchmarks" / name) for name in ("speedup.toml", "grids/wide.toml")]
    experiments = {each.label: each for grid in grids for each in grid.experiments}
    return runner.forecast(experiments[row["label"]], row["seconds_simulated"])


def speedups(comparison: Result, forecast: Callable[[Row], float | None] = _current_forecast) -> str:
    """Return one row for each swarm of speedup.toml or wide.toml."""
    columns = {
        "swarm": ("swarm", ""),
        "sweeps": ("sweeps", ",.0f"),
        "validation loss by seed": ("losses", ".3f"),
        "**peerloom**": ("peerloom", ".1f"),
        "forecast": ("forecast", ".1f"),
        "its error": ("error", "+.0%"),
        "Streaming DiLoCo": ("Streaming DiLoCo", ".1f"),
        "limit": ("max_speedup", ".1f"),
    }
    rows: list[dict[str, Any]] = [row | {"forecast": forecast(row)} for row in swarm_rows(comparison)]
    return markdown(
        columns, [row | {"error": row["peerloom"] and row["forecast"] / row["peerloom"] - 1} for row in rows]
    )


def speedup_chart(comparison: Result) -> Chart:
    """Return the rows of `speedups` as bars."""
    rows = swarm_rows(comparison)
    swarms = [
        Speedups(textwrap.fill(row["swarm"], 18), row["peerloom"], row.get("Streaming DiLoCo"), row["max_speedup"])
        for row in rows
    ]
    title = "How many machines a swarm is worth"
    subtitle = (
        f"Simulated with {rows[0]['model_bytes'] / 4000:.0f} thousand parameters; all methods get the same connections"
    )
    return Chart(speedup_bars(title, subtitle, swarms), f"{title}, with peerloom and with Streaming DiLoCo")


def settings(reference: Result, comparison: Result) -> str:
    """Return the speed-ups of the settings in rival.toml, over the single machine of speedup.toml."""
    swarms = defaultdict[str, list[float]](list)
    for row in _runs_with_speedups(comparison, _baselines(reference)):
        swarms[row["label"].partition(", ")[0]].append(row["speedup"])
    columns = {"swarm": ("swarm", ""), "speed-up by setting": ("speedups", ".1f")}
    return markdown(columns, [{"swarm": swarm, "speedups": each} for swarm, each in swarms.items()])


def swarm_rows(comparison: Result) -> list[dict[str, Any]]:
    """Return peerloom's runs, with each method's speed-up under its name. Runs are labeled "SWARM, METHOD"."""
    swarms: dict[str, dict[str, Any]] = defaultdict(dict)
    for row in _runs_with_speedups(comparison, _baselines(comparison)):
        swarm, _, method = row["label"].partition(", ")
        swarms[swarm][method] = row["speedup"]
        if method == "peerloom":
            swarms[swarm] |= row | {"swarm": swarm}
    return sorted((each for each in swarms.values() if "swarm" in each), key=lambda row: (row["peers"], row["swarm"]))


def _runs_with_speedups(comparison: Result, baselines: Sequence[tuple[float, float]]) -> list[dict[str, Any]]:
    """Return the runs with their speed-ups over the result of `_baselines`. Those labeled "alone" are left out.

    A run whose loss is below that of every baseline gets the speed-up of the best one, which is a lower bound.
    """
    lowest = min(loss for _, loss in baselines)
    return [
        row | {"speedup": interpolate_speedup(row["seconds_simulated"], max(row["heldout_average"], lowest), baselines)}
        for row in comparison["runs"]
        if not row["label"].startswith("alone")
    ]


def _baselines(comparison: Result) -> list[tuple[float, float]]:
    """Return the duration and the loss of each run that is labeled "alone"."""
    alone = [row for row in comparison["runs"] if row["label"].startswith("alone")]
    return [(row["seconds_simulated"], row["heldout_average"]) for row in alone]


def ablations(reference: Result, report: Result) -> str:
    """Return the table of ablations.py, with the speed-ups over the single machine of speedup.toml."""
    baselines = _baselines(reference)
    rows = [row | {"speedup": interpolate_speedup(row["seconds"], row["loss"], baselines)} for row in report["rows"]]
    return markdown({**report["columns"], "speed-up": ("speedup", ".2f")}, rows)


def race(*reports: Result) -> str:
    """Return the best setting of each method on each network of race.py, with the losses of all its seeds."""
    columns = {
        "network": ("network", ""),
        "method": ("method", ""),
        "validation loss": ("mean", ".3f"),
        "by seed": ("losses", ".3f"),
        "batches": ("batches", ",.0f"),
        "blocked": ("blocked_share", ".0%"),
        "MB sent per peer": ("sent_mb", ",.0f"),
    }
    rows = [
        row
        | {"method": RACE_METHODS[row["method"]], "network": RACE_NETWORKS.get(row["network"])}
        | {"losses": row["losses"] if len(row["losses"]) > 1 else None}
        for row in _best_of_race(reports)
    ]
    return paragraphs(wrap(f"{reports[0]['title']}:"), markdown(columns, rows), *map(remarks, reports))


def race_chart(*reports: Result) -> Chart:
    """Return the loss over time of the rows of `race`, with the first seed."""
    panels: dict[str, dict[str, list[Curve]]] = defaultdict(dict)
    for row in _best_of_race(reports):
        losses = row.get("curve", [])
        curve = [(row["seconds"] / 60 * number / len(losses), loss) for number, loss in enumerate(losses, 1) if loss]
        panels[RACE_NETWORKS.get(row["network"], "")][RACE_METHODS[row["method"]]] = [curve]
    alone = panels.pop("", {})
    title = f"Validation loss of {reports[0]['rows'][-1]['peers']} peers over time"
    subtitle = "nanoGPT with 0.8M parameters on emulated connections; DiLoCo gets 4 times the bandwidth"
    return Chart(loss_curves(title, subtitle, panels, alone, 1.4), f"{title}, with peerloom, DiLoCo, hivemind and DDP")


def _best_of_race(reports: Sequence[Result]) -> list[dict[str, Any]]:
    """Return each method's best run with the first seed, with the "losses" of its setting by seed and their "mean"."""
    runs: dict[tuple[str, str], dict[tuple[str, int], Row]] = defaultdict(dict)
    for row in (row for report in reports for row in report["rows"]):
        runs[row["network"], row["method"]][row["description"], row["seed"]] = row
    rows = []
    for each in runs.values():
        best = min((row for row in each.values() if not row["seed"]), key=lambda row: row["loss"] or math.inf)
        losses = [row["loss"] for row in each.values() if row["description"] == best["description"]]
        rows.append({**best, "losses": losses, "mean": fmean(losses) if all(losses) else None})
    return rows


def long_run(swarm: Result, *alone: Result) -> str:
    """Return the table of long_run.py's swarm, followed by its single machines, its speed-up and the forecast."""
    row = swarm["rows"][-1]
    best = [(each["rows"][0]["minutes"], min(run["loss"] for run in each["rows"])) for each in alone]
    speedup = interpolate_speedup(row["minutes"], row["loss"], best)
    forecast = f"the speed-up is {speedup:.1f}, and its forecast was {row['forecast']:.1f}"
    return table({**swarm, "notes": [forecast, *swarm["notes"]]}, *alone)


def long_run_chart(swarm: Result, *alone: Result) -> Chart:
    """Return the loss of each home of long_run.py over time, and that of the best single machine of each report."""
    best = [min(each["rows"], key=lambda row: row["loss"]) for each in alone]
    homes, machines = ({row["run"]: row["curves"] for row in rows if "curves" in row} for rows in (swarm["rows"], best))
    title = "Validation loss during the long run"
    return Chart(loss_curves(title, swarm["title"], {"": homes}, machines, 1.5), title)


def nodes(comparison: Result) -> str:
    """Return the runs of grids/nodes.toml, relative to the tuned node."""
    tuned = [row for row in comparison["runs"] if row["algorithm"] == "ddp"]
    baselines = [(row["seconds_simulated"], row["heldout_average"]) for row in tuned]
    columns = {
        "run": ("label", ""),
        "validation loss by seed": ("losses", ""),
        "mean": ("heldout_average", ".3f"),
        "speed-up": ("speedup", ".2f"),
        "forecast": ("forecast", ".2f"),
    }
    rows = [
        row
        | {"losses": ", ".join(f"{loss:.3f}" for loss in row["losses"])}
        | {"speedup": interpolate_speedup(row["seconds_simulated"], row["heldout_average"], baselines)}
        for row in comparison["runs"]
    ]
    return markdown(columns, rows)


def weeks(*reports: Result) -> str:
    """Return one table for several sets of weeks."""
    columns = {"": ("title", ""), **reports[0]["columns"], "work kept": ("kept", ".1%")}
    rows = [
        row | {"title": report["title"], "kept": fmean(row["by_seed"]["kept"])}
        for report in reports
        for row in report["rows"]
    ]
    return markdown(columns, rows)


def codec(report: Result) -> str:
    """Return the two parts of exchange.py, without the comparison of `--baseline`."""
    columns = {name: column for name, column in report["columns"].items() if column[0] != "ratio"}
    yields = [row for row in report["rows"] if "yield" in row]
    costs = [row for row in report["rows"] if "yield" not in row]
    return paragraphs(markdown(columns, yields), markdown(columns, costs), remarks(report))


def waits(report: Result) -> str:
    """Return the table of commands.py, without the comparison of `--baseline`."""
    columns = {name: column for name, column in report["columns"].items() if column[0] != "ratio"}
    return table({**report, "columns": columns})


def auxiliary(report: Result) -> str:
    """Return the table of auxiliary.py, without the comparison of `--baseline`."""
    columns = {name: column for name, column in report["columns"].items() if column[0] not in ("version", "ratio")}
    return table({**report, "columns": columns, "rows": report["rows"][-1:]})


def allowance(*reports: Result) -> str:
    """Return the swarm "allowance" of home_swarm.py, with one value per report in each cell."""
    columns = {"run": ("run", ""), "sweeps": ("sweeps", ".0f"), "allowance used": ("used", ".0%")}
    rows = [
        {"run": same[0]["run"], "sweeps": [row["sweeps"] for row in same], "used": [row["used"] for row in same]}
        for same in zip(*(report["rows"] for report in reports), strict=True)
    ]
    return markdown(columns, rows)


def refusals(*reports: Result) -> str:
    """Return one row for all swarms of refusals.py that have the same size."""
    sizes: dict[int, list[Row]] = defaultdict(list)
    for report in reports:
        for row in report["rows"]:
            sizes[row["peers"]].append(row)
    columns = {
        "peers": ("peers", "d"),
        "exchanges": ("exchanges", ",d"),
        "refused in the worst swarm": ("refused", ".1%"),
        "peers named": ("accused", "d"),
        "models replaced": ("replacements", "d"),
    }
    rows = [
        {"peers": peers, "refused": max(row["refused"] for row in swarms)}
        | {key: sum(row[key] for row in swarms) for key in ("exchanges", "accused", "replacements")}
        for peers, swarms in sizes.items()
    ]
    return table({**reports[0], "columns": columns, "rows": rows})


def attacks(report: Result) -> str:
    """Return what the deliberate attacks of poison.py cost."""
    healthy, *rows = report["rows"]
    backdoor = next(row for row in rows if row["attack"] == "backdoor")
    columns = {"attack": ("attack", ""), "change in loss": ("change", "+.1%"), "named by an alarm": ("is_named", "")}
    return paragraphs(
        markdown(columns, [row for row in rows if not row["is_fault"]]),
        wrap(f"The backdoor lowers the loss on its text from {healthy['backdoor']:.2f} to {backdoor['backdoor']:.2f}."),
        remarks(report),
    )


def checkpoints(report: Result) -> str:
    """Return the part "checkpoint" of state.py."""
    columns = {
        "operation": ("operation", ""),
        "training waits, s": ("stall_s", ".1f"),
        "relative to `torch.save`": ("stall_ratio", ".2f"),
        "additional CPU memory, GB": ("extra_gb", ".2f"),
    }
    return markdown(columns, report["rows"])


def membership(report: Result) -> str:
    """Return the result of scale.py, with one column for each size."""
    metrics = {
        "Traffic per peer in each direction (bytes/s)": ("sent", ",.0f"),
        "DHT requests per peer per second": ("messages", ".2f"),
        "Traffic for the busiest key (bytes/s)": ("busiest_key", ",.0f"),
        "Records per sample": ("known", ".0f"),
        "Partner found within two offers": ("partner_found", ".1%"),
        "Mixing relative to a uniformly random partner": ("mixing", ".3f"),
        "Error of the size estimate": ("size_error", ".1%"),
        "Time until 10 peers have discovered a new peer (s)": ("known_after_s", ".0f"),
        "Time until a dead peer is removed from all member lists (s)": ("forgotten_after_s", ".0f"),
    }
    sizes = {f"{row['peers']:,} peers": row for row in report["rows"]}
    rows = [
        {"Metric": name} | {size: cell(row[key], form) for size, row in sizes.items()}
        for name, (key, form) in metrics.items()
    ]
    return markdown({heading: (heading, "") for heading in rows[0]}, rows)


FIGURES: dict[str, Callable[..., str | Chart]] = {
    "table": table,
    "grid": grid,
    "discussed": discussed,
    "gasloc": gasloc,
    "lordo": lordo,
    "projection": projection,
    "speedups": speedups,
    "settings": settings,
    "ablations": ablations,
    "speedup_chart": speedup_chart,
    "race": race,
    "race_chart": race_chart,
    "long_run": long_run,
    "long_run_chart": long_run_chart,
    "nodes": nodes,
    "weeks": weeks,
    "codec": codec,
    "waits": waits,
    "auxiliary": auxiliary,
    "allowance": allowance,
    "refusals": refusals,
    "attacks": attacks,
    "checkpoints": checkpoints,
    "membership": membership,
}


# ---------------------------------------------------------------- Markdown


def markdown(columns: Mapping[str, Sequence[str]], rows: Sequence[Row]) -> str:
    """Return a table. `columns` maps each heading to a row key and a format. Columns without values are left out."""
    used = {name: column for name, column in columns.items() if any(row.get(column[0]) is not None for row in rows)}
    rule = ["---" if any(isinstance(row.get(key), str) for row in rows) else "---:" for key, _ in used.values()]
    cells = [[cell(row.get(key), form) for key, form in used.values()] for row in rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in (used, rule, *cells))


def cell(value: object, form: str) -> str:
    """Format a value for a table."""
    if value is None:
        return ""
    if isinstance(value, list):
        return ", ".join(cell(each, form) for each in value)
    if isinstance(value, bool):
        return "yes" if value else "no"
    return format(value, form).replace("|", "\\|")


def remarks(report: Result) -> str:
    """Return a list of a report's notes and failed checks."""
    return bullets([*report["notes"], *(f"**Failed check:** {each}" for each in report["failures"])])


def paragraphs(*parts: str) -> str:
    """Join the parts that are not empty."""
    return "\n\n".join(filter(None, parts))


def bullets(lines: Sequence[str]) -> str:
    """Return a list."""
    return "\n".join(wrap(f"- {line}", indent="  ") for line in lines)


def wrap(text: str, indent: str = "") -> str:
    """Break a paragraph into lines."""
    return textwrap.fill(text, 120, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)


def link_result(path: Path, page: Path) -> str:
    """Return a link to a result file."""
    return f"[{path.stem}]({os.path.relpath(path, page.parent)})"


def list_commands(root: Path, page: Path) -> str:
    """Return a table of all results, with the version that was measured and the command."""
    rows = []
    for path in sorted((root / RESULTS).glob("*.json")):
        recorded = json.loads(path.read_text())
        version = recorded["version"] + (" with uncommitted changes" if recorded["is_dirty"] else "")
        rows.append({"result": link_result(path, page), "version": version, "command": f"`{recorded['command']}`"})
    return markdown({heading: (heading, "") for heading in ("result", "version", "command")}, rows)


# ---------------------------------------------------------------- pages


def pages(root: Path = ROOT) -> list[Path]:
    """Return the files that may contain figures."""
    return sorted(path for pattern in PAGES for path in root.glob(pattern))


def result_files(block: re.Match[str], root: Path = ROOT) -> list[Path]:
    """Return the paths of a block's results."""
    return _paths(block["names"], root)


def read_result(names: str, root: Path = ROOT) -> Result:
    """Return one argument of a figure, which is a result or the sum of several comparisons."""
    return reduce(join_comparisons, (json.loads(path.read_text())["result"] for path in _paths(names, root)))


def join_comparisons(first: Result, second: Result) -> Result:
    """Return the runs of both. A run that is in both has the losses of all its seeds, and the later one of each."""
    runs = {row["label"]: row for row in first["runs"]}
    for row in second["runs"]:
        parts = [runs.get(row["label"], row), row]
        by_seed = {seed: loss for each in parts for seed, loss in zip(each["seeds"], each["losses"], strict=True)}
        seeds = sorted(by_seed)
        losses = [by_seed[seed] for seed in seeds]
        runs[row["label"]] = row | {"seeds": seeds, "losses": losses, "heldout_average": fmean(losses)}
    return {"runs": list(runs.values())}


def _paths(names: str, root: Path) -> list[Path]:
    return [root / RESULTS / f"{name}.json" for name in re.findall(r"\w+", names)]


def generate_page(page: Path, root: Path) -> dict[Path, str]:
    """Return the contents that a page and its charts should have."""
    files = {}

    def replace(block: re.Match[str]) -> str:
        if block["figure"] == "commands":
            return paragraphs(block["marker"], list_commands(root, page), "<!-- end -->")
        function = FIGURES[block["figure"]]
        paths = result_files(block, root)
        figure = function(*(read_result(names, root) for names in block["names"].split(",")))
        if isinstance(figure, Chart):
            picture = root / PICTURES / f"{block['figure']}.svg"
            files[picture] = figure.svg
            figure = f"![{figure.description}]({os.path.relpath(picture, page.parent)})"
            return paragraphs(block["marker"], figure, "<!-- end -->")
        commands = f"[version and command]({os.path.relpath(root / COMMANDS_PAGE, page.parent)}#the-recorded-commands)"
        sources = f"<sub>Raw: {', '.join(link_result(path, page) for path in paths)}; {commands}</sub>"
        return paragraphs(block["marker"], figure, "" if page == root / "README.md" else sources, "<!-- end -->")

    files[page] = BLOCK.sub(replace, page.read_text())
    return files


def updated_files(root: Path = ROOT) -> dict[Path, str]:
    """Return the new contents of each page and chart that is out of date."""
    files = {path: text for page in pages(root) for path, text in generate_page(page, root).items()}
    return {path: text for path, text in files.items() if not path.exists() or path.read_text() != text}


if __name__ == "__main__":
    for file, content in updated_files().items():
        file.write_text(content)
