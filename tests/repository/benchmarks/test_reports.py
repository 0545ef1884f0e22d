"""The benchmarks' reports: their tables, verdicts and warnings."""

from pathlib import Path

from bench import report
from bench.ratios.rows import Row, format_table, median_pair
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


def test_ratio_table_compares_each_row_with_its_target() -> None:
    table = format_table([Row("a", 3, 2, "ms", 1.5), Row("b", 1_300, 600, "B", 1)])
    assert table.splitlines()[2:] == [
        "| a | 3 ms | 2 ms | 1.50 | ≤ 1.5 | met |",
        "| b | 1,300 B | 600 B | 2.17 | ≤ 1 | not met |",
    ]


def test_figure_and_baseline_come_from_the_same_round() -> None:
    figures, baselines = iter([9.0, 1.0, 20.0]), iter([1.0, 1.0, 10.0])
    assert median_pair(figures.__next__, baselines.__next__) == (20, 10)
