"""Formats the comparison as Markdown tables."""

from collections.abc import Iterator, Sequence
from statistics import median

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
    "reference": "Restate's server and Python SDK",
    "perdure": "perdure with Restate's SDK",
    "perdure-up": "perdure with its own SDK",
}
_TYPESCRIPT = {"reference-ts": "Restate's server", "perdure-ts": "perdure"}

_Row = tuple[str, str, bool]
"""A row's title, its figure, and whether it was measured on the cloud volume."""


def format_headline(results: Results) -> str:
    """Returns the README's table."""
    rows = [*_on_both_disks(_HEADLINE_LOADS), (*_MEMORY, False), (*_PROCESSES, False)]
    return _format_table(results, _PYTHON, rows)


def format_details(results: Results) -> str:
    rows = [*_on_both_disks(_OTHER_LOADS), *((*cost, False) for cost in _COSTS)]
    return _format_table(results, _PYTHON, rows)


def format_typescript(results: Results) -> str:
    return _format_table(results, _TYPESCRIPT, list(_on_both_disks(_HEADLINE_LOADS)))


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
    lines = [head, ["---", *["---:"] * (len(head) - 1)]]
    for what, figure, is_on_volume in rows:
        baseline, *systems = map(on_volume, titles) if is_on_volume else titles
        if not results.values(baseline, figure):
            continue
        cells = [what, _format_median(results.values(baseline, figure))]
        for system in systems:
            ratio = format_ratio(results.ratios(figure, system, baseline))
            cells += [_format_median(results.values(system, figure))]
            cells += ["" if figure == _PROCESSES[1] else ratio]
        lines.append(cells)
    return "\n".join(map(format_row, lines))


def _format_median(values: Sequence[float]) -> str:
    return format_figure(median(values)) if values else "-"
