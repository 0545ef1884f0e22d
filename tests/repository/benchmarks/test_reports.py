"""The benchmarks' reports: verdicts, explanations and warnings."""

from pathlib import Path

import pytest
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
    pages = report.page(results, []) + report.targets_page(results)
    (line,) = (each for each in pages.splitlines() if each.startswith(start))
    return line


@pytest.mark.parametrize(("seconds", "verdict"), [(2.0, "| 1 | met |"), (3.0, "| 1.5 | not met |")])
def test_time_is_judged_relative_to_the_reference(seconds, verdict) -> None:
    results = _results({"perdure": {_START: seconds}, "reference": {_START: 2.0}})
    assert _line(results, "| time to first result,").endswith(verdict)


def test_bulk_enqueue_is_compared_with_each_measured_queue() -> None:
    rates = {"perdure-queue": 2_000, "celery": 1_000, "procrastinate": 4_000}
    results = _results({name: {"queue: enqueue in bulk, /s": rate} for name, rate in rates.items()})
    row = "| tasks enqueued in bulk per second, relative to "
    assert _line(results, row + "celery").endswith("| 2 | met |")
    assert "| 0.5 | not met" in _line(results, row + "procrastinate")
    assert "dramatiq" not in report.targets_page(results)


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


def test_targets_are_published_outside_the_manual(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    manual, targets = tmp_path / "docs", tmp_path / "targets.md"
    monkeypatch.setattr(report, "PUBLISHED", manual)
    monkeypatch.setattr(report, "PUBLISHED_TARGETS", targets)
    report.write(_results({"perdure": {"start: memory idle, MB": 81}}), manual)
    (page,) = manual.glob("*.md")
    assert "not met" in targets.read_text() and "not met" not in page.read_text()


def test_ratio_table_compares_each_row_with_its_target() -> None:
    table = format_table([Row("a", 3, 2, "ms", 1.5), Row("b", 1_300, 600, "B", 1)])
    assert table.splitlines()[2:] == [
        "| a | 3 ms | 2 ms | 1.50 | ≤ 1.5 | met |",
        "| b | 1,300 B | 600 B | 2.17 | ≤ 1 | not met |",
    ]


def test_figure_and_baseline_come_from_the_same_round() -> None:
    figures, baselines = iter([9.0, 1.0, 20.0]), iter([1.0, 1.0, 10.0])
    assert median_pair(figures.__next__, baselines.__next__) == (20, 10)
