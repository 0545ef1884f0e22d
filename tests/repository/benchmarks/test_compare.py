"""The comparison with Restate's server: its order, its tables and its targets."""

import pytest
from bench.compare import pages
from bench.compare.__main__ import PUBLISHED_FIGURES, PUBLISHED_FULL_NODES, PUBLISHED_PAGE
from bench.compare.full_nodes import CACHED, COLD, FULL_SERVERS, STORED
from bench.compare.targets import CROWD_RATE, list_targets
from bench.compare.turns import SIZES, list_turns, on_volume
from bench.report import read_figures
from bench.results import Results
from tools.repository import ROOT

_START = "start: process to first result, s"


def _results(key, rounds_by_system):
    results = Results({"machine": "test"}, SIZES, list(rounds_by_system))
    for system, rounds in rounds_by_system.items():
        for number, value in enumerate(rounds):
            results.add(system, number, {key: value})
    return results


def _full_results(stored, key, reference, perdure):
    results = _results(key, dict(zip(FULL_SERVERS, (reference, perdure), strict=True)))
    results.about = read_figures(PUBLISHED_FIGURES).about | {STORED: stored}
    return results


def test_every_other_round_runs_in_reverse():
    first, second = ([turn.name for turn in list_turns(n, has_volume=True)] for n in (0, 1))
    assert first == second[::-1]
    assert {"reference", on_volume("reference")} <= set(first)


def test_a_machine_without_a_volume_measures_its_own_disk():
    names = [turn.name for turn in list_turns(0, has_volume=False)]
    assert "reference" in names and on_volume("reference") not in names


@pytest.mark.parametrize(
    ("ratios", "text"),
    [
        ([0.5, 1.1, 1.1, 1.2, 1.2, 1.2, 1.3, 1.3, 9], "1.20 (1.10 to 1.30)"),
        ([0.5, 0.9, 1.1, 1.2, 1.2, 1.2, 1.3, 1.3, 9], "level (0.90 to 1.30)"),
    ],
)
def test_ratio_is_level_if_its_interval_includes_one(ratios, text):
    assert pages.format_ratio(ratios) == text


def test_systems_are_compared_on_the_same_disk_and_in_the_same_round():
    rates = {"reference": [100, 400], "perdure": [200, 800], "perdure-up": [300, 1_200]}
    rates |= {on_volume(system): [50, 50] for system in rates}
    fast, cloud = pages.format_headline(_results(CROWD_RATE, rates)).splitlines()[2:]
    assert fast.endswith("| 250 | 500 | 2.00 (2.00 to 2.00) | 750 | 3.00 (3.00 to 3.00) |")
    assert cloud.endswith("| 50 | 50 | level (1.00 to 1.00) | 50 | level (1.00 to 1.00) |")


@pytest.mark.parametrize(
    ("seconds", "verdict"), [([1, 2], "met"), ([1, 3], "undecided"), ([3, 4], "not met")]
)
def test_time_is_judged_relative_to_the_reference(seconds, verdict):
    page = pages.format_targets(_results(_START, {"perdure": seconds, "reference": [2, 2]}))
    assert page.endswith(f"| 2 | ≤ 1 | {verdict} |\n")


def test_bulk_enqueue_is_compared_with_each_measured_queue():
    rates = {"perdure-queue": [2_000], "celery": [1_000], "procrastinate": [4_000]}
    celery, procrastinate = list_targets(_results("queue: enqueue in bulk, /s", rates))
    assert (celery.values, celery.verdict) == ([2], "met")
    assert (procrastinate.values, procrastinate.verdict) == ([0.5], "not met")


@pytest.mark.parametrize(
    ("page", "format_table"),
    [
        ("docs/benchmarks.md", pages.format_headline),
        ("docs/benchmarks.md", pages.format_details),
        ("docs/benchmarks.md", pages.format_typescript),
        ("bench/targets.md", pages.format_targets),
    ],
)
def test_published_tables_match_the_published_figures(page, format_table):
    assert format_table(read_figures(PUBLISHED_FIGURES)) in (ROOT / page).read_text()


def test_readme_has_the_published_figures_of_empty_and_full_servers():
    empty, full = map(read_figures, (PUBLISHED_FIGURES, PUBLISHED_FULL_NODES))
    assert pages.format_readme(empty, full) in (ROOT / "README.md").read_text()


def test_section_on_full_servers_states_how_many_workflows_were_stored():
    results = _full_results("150,000", f"{COLD}: workflows, /s", [100, 200], [200, 600])
    section = pages.format_full_nodes(results)
    assert "150,000 finished workflows" in " ".join(section.split())
    assert "--stored 150000 " in section
    assert "| Workflows, cold cache, per second | 150 | 400 | 2.50 (2.00 to 3.00) |" in section


def test_a_count_has_no_ratio_if_the_reference_had_none_in_a_round():
    results = _full_results("10", f"{CACHED}: reads", [0, 1, 1], [2, 2, 2])
    assert "| Disk reads per workflow, cached | 1 | 2 |  |" in pages.format_full_nodes(results)


def test_publishing_full_servers_changes_only_their_section():
    page = "# Performance\n\n## Before\n\nText.\n\n{}## Task queues\n\nText.\n\n## After\n"
    published = page.format("")
    for stored in ("10", "20"):
        results = _full_results(stored, f"{COLD}: writes", [1], [2])
        published = pages.replace_full_nodes(published, results)
        assert published == page.format(pages.format_full_nodes(results))


def test_published_section_on_full_servers_matches_the_published_figures():
    page = PUBLISHED_PAGE.read_text()
    assert pages.replace_full_nodes(page, read_figures(PUBLISHED_FULL_NODES)) == page
