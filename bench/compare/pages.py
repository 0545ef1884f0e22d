"""Formats the comparison as Markdown tables."""

import re
import textwrap
from collections.abc import Iterator, Sequence
from statistics import median

from bench.compare.full_nodes import CACHED, COLD, LOAD_WORKFLOWS, STORED
from bench.compare.targets import CROWD_RATE, list_targets
from bench.compare.turns import CROWD, on_volume
from bench.intervals import estimate_median
from bench.report import format_figure, format_heading, format_interval, format_row
from bench.results import Results

_ONE_STEP = "latency: 1 steps p50, ms"
_CROWD_P99 = f"throughput: 3 steps, {CROWD} clients p99, ms"
_PROCESSES = ("Processes", "start: processes")
_MEMORY = ("Idle memory of all processes, MB", "start: memory idle with the service, MB")
_HEADLINE_LOADS = (
    ("Latency of one step", "ms", _ONE_STEP),
    (f"Three-step calls from {CROWD} clients", "per second", CROWD_RATE),
)
_OTHER_LOADS = (
    ("Latency of ten steps", "ms", "latency: 10 steps p50, ms"),
    ("Three-step calls from 50 clients", "per second", "throughput: 3 steps, 50 clients, /s"),
    (f"99th percentile with {CROWD} clients", "ms", _CROWD_P99),
)
_COSTS = (
    ("CPU time per three-step call, with handlers, ms", "cpu: 3 steps, system and service, ms"),
    ("First result after starting, s", "start: process to first result, s"),
)
_PYTHON = {
    "reference": "Restate's server and SDK",
    "perdure": "perdure with Restate's SDK",
    "perdure-up": "perdure with its own SDK",
}
_TYPESCRIPT = {"reference-ts": "Restate's server", "perdure-ts": "perdure"}
_FULL_NODE_ROWS = (
    ("Workflows, {cache}, per second", "workflows, /s"),
    ("99th percentile, {cache}, ms", "p99, ms"),
    ("Disk reads per workflow, {cache}", "reads"),
    ("Disk writes per workflow, {cache}", "writes"),
)
FULL_NODES_HEADING = "## With stored workflows"
_AFTER_FULL_NODES = "## Task queues"
_FULL_NODES_TEXT = """\
These figures come from `make bench-compare BENCH="--only full --stored {option} --rounds {rounds}"`
with release {release} and Restate's server {restate}, on {machine}. Each server stored
**{stored} finished workflows** before the first round.

Both servers use the TypeScript SDK, and each has its own modelled cloud volume. They are filled
through their ingress with the volume's limits turned off. Every workflow has a random key and three
steps, and none expires during the run. The servers then take turns. In each turn, one server
restarts with its files evicted from the page cache, and {clients} clients run {load:,} more
workflows over raw HTTP, which gradually warm the cache. For the cached rows, the benchmark then
reads all of the files, verifies the stored count with a SQL query, and repeats the load.

{table}

Reads and writes are the kernel's counts for the volume, until just over a second after each load.
The loads are too short to include all deferred work, such as compaction.
"""
_PAGE_COLUMNS = 150

_Row = tuple[str, str, bool]
"""A row's title, its figure, and whether it was measured on the cloud volume."""


def format_headline(results: Results) -> str:
    rows = [*_on_both_disks(_HEADLINE_LOADS), (*_MEMORY, False), (*_PROCESSES, False)]
    return _format_table(results, _PYTHON, rows)


def format_readme(empty: Results, full: Results) -> str:
    """Returns the headline with rows for full servers, which weren't run with perdure's SDK."""
    stored = full.about[STORED]
    rows = [
        (f"Workflows with {stored} stored, {cache}, per second", f"{cache}: workflows, /s", False)
        for cache in (CACHED, COLD)
    ]
    lines = [format_row([*cells, "", ""]) for cells in _list_cells(full, _TYPESCRIPT, rows)]
    return "\n".join([format_headline(empty), *lines])


def format_details(results: Results) -> str:
    rows = [*_on_both_disks(_OTHER_LOADS), *((*cost, False) for cost in _COSTS)]
    return _format_table(results, _PYTHON, rows)


def format_typescript(results: Results) -> str:
    return _format_table(results, _TYPESCRIPT, list(_on_both_disks(_HEADLINE_LOADS)))


def format_full_nodes(results: Results) -> str:
    """Returns the section about servers with stored workflows, including its method."""
    rows = [
        (what.format(cache=cache), f"{cache}: {figure}", False)
        for cache in (CACHED, COLD)
        for what, figure in _FULL_NODE_ROWS
    ]
    *_, processor, cores = results.about["machine"].split(", ")
    text = _FULL_NODES_TEXT.format(
        stored=results.about[STORED],
        option=results.about[STORED].replace(",", ""),
        rounds=results.sizes.runs,
        release=results.about["perdure"].split()[0],
        restate=results.about["Restate's server"],
        machine=f"{cores} ({processor})",
        clients=CROWD,
        load=LOAD_WORKFLOWS,
        table=_format_table(results, _TYPESCRIPT, rows),
    )
    blocks = [
        block
        if block.startswith("|")
        else textwrap.fill(block, _PAGE_COLUMNS, break_on_hyphens=False)
        for block in text.split("\n\n")
    ]
    return "\n\n".join([FULL_NODES_HEADING, *blocks]) + "\n\n"


def replace_full_nodes(page: str, results: Results) -> str:
    """Returns the benchmarks page with the section of ``format_full_nodes`` added or replaced."""
    section = rf"^{FULL_NODES_HEADING}\n.*?(?=^## )|^(?={_AFTER_FULL_NODES}\n)"
    before, after = re.split(section, page, maxsplit=1, flags=re.MULTILINE | re.DOTALL)
    return before + format_full_nodes(results) + after


def format_targets(results: Results) -> str:
    """Returns a page with the verdict on each target."""
    lines = [["", "Median and 95% interval", "Rounds", "Target", ""]]
    lines.append(["---", "---:", "---:", "---:", "---"])
    for target in list_targets(results):
        measured = format_interval(estimate_median(target.values))
        lines.append(
            [target.what, measured, str(len(target.values)), str(target.bound), target.verdict]
        )
    return "\n".join(
        [*format_heading("Benchmark targets", results), "", *map(format_row, lines), ""]
    )


def format_ratio(ratios: Sequence[float]) -> str:
    """Returns a ratio with its interval, or "level" if the rounds don't show a difference."""
    if not ratios:
        return "-"
    interval = estimate_median(ratios)
    middle = "level" if interval.includes(1) else f"{interval.middle:.2f}"
    return f"{middle} ({interval.low:.2f} to {interval.high:.2f})"


def _on_both_disks(loads: Sequence[tuple[str, str, str]]) -> Iterator[_Row]:
    for disk, is_on_volume in (("fast disk", False), ("cloud volume", True)):
        for what, unit, figure in loads:
            yield f"{what}, {disk}, {unit}", figure, is_on_volume


def _format_table(results: Results, titles: dict[str, str], rows: list[_Row]) -> str:
    """Compares each system in ``titles`` with the first."""
    first, *others = titles.values()
    head = ["", first, *(cell for title in others for cell in (title, "Ratio"))]
    lines = [head, ["---", *["---:"] * (len(head) - 1)], *_list_cells(results, titles, rows)]
    return "\n".join(map(format_row, lines))


def _list_cells(results: Results, titles: dict[str, str], rows: list[_Row]) -> Iterator[list[str]]:
    for what, figure, is_on_volume in rows:
        baseline, *systems = map(on_volume, titles) if is_on_volume else titles
        if not results.values(baseline, figure):
            continue
        cells = [what, _format_median(results.values(baseline, figure))]
        for system in systems:
            ratio = format_ratio(results.ratios(figure, system, baseline))
            cells += [_format_median(results.values(system, figure))]
            # Leaving out the rounds in which the baseline is zero would bias the ratio.
            has_ratio = figure != _PROCESSES[1] and all(results.values(baseline, figure))
            cells += [ratio if has_ratio else ""]
        yield cells


def _format_median(values: Sequence[float]) -> str:
    return format_figure(median(values)) if values else "-"
