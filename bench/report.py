"""Writes the report of a run: a Markdown page, charts and JSON.

``python -m bench.report FOLDER`` writes a report again from its JSON.
"""

import json
import math
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from statistics import median

from bench import svg
from bench.intervals import Interval
from bench.processes import ROOT
from bench.results import FLOORS, Results, floor_of
from bench.sizes import Sizes
from bench.systems import SYSTEMS

PUBLISHED = ROOT / "docs" / "benchmarks"
_RESULTS = ROOT / "bench" / "results"

_PAIRS = (
    ("perdure", "reference", "ratio"),
    ("perdure-ts", "reference-ts", "ratio, TypeScript"),
    ("perdure-plain", "perdure", "own SDK / Restate's"),
)
"""System, the system it is compared with, and the title of the column with the ratio."""

_GENERATOR_PERCENT_MAX = 80
_EACH_STEP = "latency: each further step, ms"
_SDK_STEP = "floor: SDK alone, each further step, ms"
_SYNC, _ROUND_TRIP = "floor: fdatasync of 512 bytes, ms", "floor: HTTP/2 round trip, ms"

_GROUPS = {
    "cpu": (
        "CPU of an invocation, 50 clients",
        "ms",
        [
            f"cpu: {n} steps, {scope}, ms"
            for n in (0, 3)
            for scope in ("system", "system and service")
        ],
    ),
    "memory": (
        "Memory",
        "MB",
        ["start: memory idle, MB", "start: memory after load, MB"],
    ),
    "start": (
        "Start",
        "s",
        ["start: process to first result, s"],
    ),
}
"""Bar charts by name: title, unit, and their figures."""


def make_folder() -> Path:
    """Creates a folder for the results of a run that starts now."""
    folder = _RESULTS / time.strftime("%Y-%m-%dT%H-%M-%S")
    folder.mkdir(parents=True, exist_ok=True)
    return folder


def write(results: Results, folder: Path) -> str:
    """Writes the report into ``folder``. Returns the text of its page."""
    charts = draw_charts(results)
    for name, chart in charts.items():
        (folder / f"{name}.svg").write_text(chart)
    text = page(results, list(charts))
    (folder / "results.md").write_text(text)
    write_figures(results, folder / "results.json")
    return text


def read(folder: Path) -> Results:
    """Returns the results that ``write`` has stored in a folder."""
    return read_figures(folder / "results.json")


def write_figures(results: Results, path: Path) -> None:
    record = {
        "about": results.about,
        "sizes": asdict(results.sizes),
        "systems": results.systems,
        "missing": results.missing,
        "failures": results.failures,
        "volume": results.volume,
        "runs": results.runs,
        "latency_quantiles_ms": results.samples,
    }
    path.write_text(json.dumps(record, indent=1) + "\n")


def read_figures(path: Path) -> Results:
    record = json.loads(path.read_text())
    sizes, samples = Sizes(**record.pop("sizes")), record.pop("latency_quantiles_ms")
    return Results(**record, sizes=sizes, samples=samples)


def page(results: Results, charts: list[str]) -> str:
    lines = format_heading("Benchmark results", results)
    lines += [
        "",
        "Each figure is the median of several runs, with the range in brackets. `reference` is "
        "Restate's server, and ratios are computed within each round. A ratio below 1 is better "
        "for time, memory and CPU, and a ratio above 1 is better for rates. A few runs can't "
        "establish small differences, so use `make bench-compare` for those. `floor` is a lower "
        "bound: the cost of the machine and the SDK without a server. See "
        "bench/README.md for the method.",
        "",
    ]
    lines += [f"- **{name} was not measured**: {why}" for name, why in results.missing.items()]
    lines += [f"- **failed**: {failure}" for failure in results.failures]
    lines += _generator_warnings(results)
    lines.append("")
    for chart in charts:
        lines += [f"![{chart}]({chart}.svg)", ""]
    keys = results.keys()
    for workload in dict.fromkeys(key.split(":")[0] for key in keys):
        members = [key for key in keys if key.split(":")[0] == workload]
        lines += _table(results, workload, members)
    return "\n".join(
        [
            *lines,
            *_floor_table(results, keys),
            *_added_latency(results),
            *_throughput_shares(results),
            *(["## On a modelled cloud volume", "", results.volume] if results.volume else []),
        ]
    )


def format_heading(title: str, results: Results) -> list[str]:
    return [f"# {title}", "", *(f"{name}: {value}  " for name, value in results.about.items())]


def _generator_warnings(results: Results) -> list[str]:
    """Lists the rates that the load generator may have limited."""
    return [
        f"- **{name} may be faster than measured** with {key.split(': ')[1].rsplit(',', 1)[0]}: "
        f"the load generator used {busy:.0f}% of a core"
        for key in results.keys()  # noqa: SIM118 (not a dict)
        if key.startswith("generator:")
        for name in results.systems
        if (busy := results.median_of(name, key)) >= _GENERATOR_PERCENT_MAX
    ]


def _table(results: Results, workload: str, keys: list[str]) -> list[str]:
    shown = [
        name
        for name in (*results.systems, *FLOORS.values())
        if any(results.values(name, key) for key in keys)
    ]
    pairs = [pair for pair in _PAIRS if pair[0] in shown and pair[1] in shown]
    head = ["", *shown, *(title for _, _, title in pairs)]
    lines = [
        f"## {workload}",
        "",
        format_row(head),
        format_row(["---", *["---:"] * (len(head) - 1)]),
    ]
    for key in keys:
        cells = [_cell(results.values(name, key)) for name in shown]
        cells += [_cell(results.ratios(key, system, baseline)) for system, baseline, _ in pairs]
        lines.append(format_row([key.split(": ", 1)[1], *cells]))
    return [*lines, ""]


def _floor_table(results: Results, keys: list[str]) -> list[str]:
    """Compares each system's latencies with the lower bounds that ``floor.py`` measures."""
    floored = [
        key
        for key in keys
        if key.startswith("latency") and any(results.values(f, key) for f in FLOORS.values())
    ]
    if not floored:
        return []
    lines = ["## Distance to the floor", ""]
    lines += ["Latency minus `floor`. In brackets: latency divided by `floor`.", ""]
    lines += [format_row(["", *floored]), format_row(["---", *["---:"] * len(floored)])]
    for name in _with_latencies(results):
        cells: list[str] = []
        for key in floored:
            floor = results.median_of(floor_of(name), key)
            value = results.median_of(name, key)
            is_known = not math.isnan(value - floor)
            cells.append(
                f"{format_figure(value - floor)} ({value / floor:.1f}x)" if is_known else "-"
            )
        lines.append(format_row([name, *cells]))
    return [*lines, ""]


def _added_latency(results: Results) -> list[str]:
    """Compares the latency that each system adds to a step with one sync plus one round trip."""
    lines = ["## Added latency of a durable step", ""]
    lines += ["Latency of a further step with one client, minus that of the SDK alone.", ""]
    head = ["", "added, ms", "one sync and one round trip, ms", "ratio"]
    rows: list[str] = []
    for name in _restate_systems(results):
        rounds = zip(results.runs.get(name, []), results.runs.get(floor_of(name), []), strict=False)
        pairs = [
            (whole[_EACH_STEP] - floor[_SDK_STEP], floor[_SYNC] + floor[_ROUND_TRIP])
            for whole, floor in rounds
            if whole and floor and _EACH_STEP in whole
        ]
        if pairs:
            columns = (*zip(*pairs, strict=True), [added / floor for added, floor in pairs])
            rows.append(format_row([name, *map(_cell, columns)]))
    return [*lines, format_row(head), format_row(["---", *["---:"] * 3]), *rows, ""] if rows else []


def _throughput_shares(results: Results) -> list[str]:
    """Compares each system's throughput with that of the SDK alone."""
    kinds = [
        (steps, clients)
        for steps in (0, 3)
        for clients in (50, 200)
        if any(results.values(f, _rate(steps, clients)) for f in FLOORS.values())
    ]
    if not kinds:
        return []
    lines = ["## Throughput, as a share of the SDK alone", ""]
    lines.append(
        format_row(["", *(f"{steps} steps, {clients} clients" for steps, clients in kinds)])
    )
    lines.append(format_row(["---", *["---:"] * len(kinds)]))
    for name in _restate_systems(results):
        shares = [results.ratios(_rate(*kind), name, floor_of(name)) for kind in kinds]
        lines.append(format_row([name, *map(_cell, shares)]))
    return [*lines, ""]


def _restate_systems(results: Results) -> list[str]:
    """Returns the systems that run the service with which the SDK alone was measured."""
    return [name for name in _with_latencies(results) if name.startswith(("perdure", "reference"))]


def _with_latencies(results: Results) -> list[str]:
    return [name for name in results.systems if "latency" in SYSTEMS[name].workloads]


def _rate(steps: int, clients: int) -> str:
    return f"throughput: {steps} steps, {clients} clients, /s"


def draw_charts(results: Results) -> dict[str, str]:
    """Returns the charts for which there are figures, by name."""
    sizes, charts = results.sizes, dict[str, str]()
    for steps in (0, 3):
        series = [
            svg.Line(name, points)
            for name in results.systems
            if (points := _curve(results, name, steps))
        ]
        if series:
            title = f"Throughput, {steps} durable steps"
            charts[f"throughput-{steps}-steps"] = svg.lines(
                title, "concurrent clients", "invocations/s", series, log_x=True, log_y=False
            )
    for steps in sizes.steps[:3]:
        series = [
            svg.Line(name, _distribution(samples[f"{steps} steps"]))
            for name, samples in results.samples.items()
            if f"{steps} steps" in samples
        ]
        if series:
            title = f"Latency, {steps} durable steps, one client"
            charts[f"latency-{steps}-steps"] = svg.lines(
                title, "percentile", "ms", series, log_x=False, log_y=True
            )
    for name, (title, unit, keys) in _GROUPS.items():
        rows = {
            system: [results.median_of(system, key) for key in keys]
            for system in results.systems
            if any(results.values(system, key) for key in keys)
        }
        if rows:
            labels = [key.split(": ", 1)[1].rsplit(",", 1)[0] for key in keys]
            charts[name] = svg.bars(title, unit, labels, rows)
    return charts


def _curve(results: Results, name: str, steps: int) -> list[tuple[float, float]]:
    points = (
        (
            float(clients),
            results.median_of(name, f"throughput: {steps} steps, {clients} clients, /s"),
        )
        for clients in results.sizes.clients
    )
    return [(clients, rate) for clients, rate in points if not math.isnan(rate)]


def _distribution(runs: list[list[float]]) -> list[tuple[float, float]]:
    return [(float(at), median(run[at] for run in runs)) for at in range(1, 100)]


def format_row(cells: list[str]) -> str:
    return "| " + " | ".join(cells) + " |"


def _cell(values: Sequence[float]) -> str:
    if not values:
        return "-"
    if len(values) == 1:
        return f"{format_figure(values[0])} (1 run)"
    middle, low, high = map(format_figure, (median(values), min(values), max(values)))
    return f"{middle} [{low}, {high}]"


def format_interval(interval: Interval) -> str:
    middle, low, high = map(format_figure, interval)
    return f"{middle} ({low} to {high})"


def format_figure(value: float) -> str:
    if math.isnan(value):
        return "-"
    if abs(value) >= 100:
        return f"{value:,.0f}"
    return f"{value:.3g}" if abs(value) >= 0.01 else f"{value:.3f}"


if __name__ == "__main__":
    print(write(read(Path(sys.argv[1])), Path(sys.argv[1])))
