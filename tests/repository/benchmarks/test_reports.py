"""The benchmarks' reports: their tables, verdicts and warnings."""

from itertools import count
from pathlib import Path

import pytest
from bench import report
from bench.cluster.rows import Row as ClusterRow
from bench.intervals import Verdict
from bench.ratios.rows import Row, format_table, measure_pairs
from bench.results import Results
from bench.sizes import QUICK

_START = "start: process to first result, s"


def _results(figures: dict[str, dict[str, float]]) -> Results:
    results = Results({"machine": "test"}, QUICK, list(figures))
    for system, each in figures.items():
        results.add(system, 0, each)
    return results


def _line(results: Results, start: str) -> str:
    (line,) = (each for each in report.page(results, []).splitlines() if each.startswith(start))
    return line


def test_report_warns_of_a_busy_load_generator() -> None:
    key = "generator: 3 steps, 50 clients, % of a core"
    results = _results({"perdure-up": {key: 95}, "reference": {key: 20}})
    warning = _line(results, "- **")
    assert "perdure-up may be faster" in warning and "3 steps, 50 clients:" in warning


def test_report_can_be_written_again_from_its_json(tmp_path: Path) -> None:
    figures = {_START: 0.6, "throughput: 3 steps, 50 clients, /s": 900}
    results = _results({"perdure": figures, "reference": figures})
    results.failures.append("celery, queue: failed")
    page = report.write(results, tmp_path)
    assert report.write(report.read(tmp_path), tmp_path) == page


def test_ratio_table_judges_each_row_by_its_interval() -> None:
    rounds = [(3, 2), (4, 4), (4, 2)]
    rows = [Row(name, rounds, "ms", bound) for name, bound in (("a", 2), ("b", 1.5), ("c", 0.9))]
    assert format_table([*rows, Row("d", [(1_300, 600)], "B", 1)]).splitlines()[2:] == [
        "| a | 4 ms | 2 ms | 1.5 (1 to 2) | ≤ 2 | met |",
        "| b | 4 ms | 2 ms | 1.5 (1 to 2) | ≤ 1.5 | undecided |",
        "| c | 4 ms | 2 ms | 1.5 (1 to 2) | ≤ 0.9 | not met |",
        "| d | 1,300 B | 600 B | 2.17 | ≤ 1 | not met |",
    ]


def test_figure_and_baseline_take_turns_to_go_first() -> None:
    ticks = count()
    pairs = measure_pairs(lambda: next(ticks), lambda: -next(ticks))
    assert pairs == [(0, -1), (3, -2), (4, -5), (7, -6), (8, -9), (11, -10)]


@pytest.mark.parametrize(
    ("row", "verdict"),
    [
        (ClusterRow("count", 3.201, at_most=3.2), Verdict.MET),
        (ClusterRow("count", 1, at_most=0), Verdict.NOT_MET),
        (ClusterRow("count", 1), None),
        (ClusterRow.of_rounds("rate", [2, 3, 4], at_least=2), Verdict.MET),
        (ClusterRow.of_rounds("rate", [2, 3, 4], at_least=2.5), Verdict.UNDECIDED),
    ],
)
def test_cluster_row_is_judged_by_its_interval_if_it_has_one(row, verdict) -> None:
    assert row.verdict is verdict
    assert (verdict or "") in row.render()
