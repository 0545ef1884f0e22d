"""The soak counts a call as calm only if no fault, deploy or recovery can have delayed it."""

import pytest
from bench.soak.periods import FaultyPeriods, format_periods

FAULT = (100, 120)
DELAYED = (119, 125)  # The recovery ends ten seconds after this call.


@pytest.mark.parametrize(
    ("call", "is_faulty"),
    [
        pytest.param((98, 99), False, id="before"),
        pytest.param((99, 101), True, id="struck"),
        pytest.param((110, 111), True, id="during"),
        pytest.param((99, 200), True, id="throughout"),
        pytest.param((123, 124), True, id="behind the backlog"),
        pytest.param((134, 136), True, id="while delayed orders wake up"),
        pytest.param((136, 137), False, id="after"),
    ],
)
def test_call_is_faulty_if_it_overlaps_a_fault_or_its_recovery(call, is_faulty):
    assert FaultyPeriods([FAULT], [DELAYED], []).overlap(call) == is_faulty


def test_slow_call_after_the_recovery_is_calm():
    assert not FaultyPeriods([FAULT], [(131, 190)], []).overlap((131, 190))


def test_recovery_that_outlasts_the_next_fault_is_counted_once():
    faulty = FaultyPeriods([FAULT, (150, 155)], [(119, 180)], [])
    assert faulty.count_seconds((0, 300)) == 90
    assert faulty.count_seconds((180, 300)) == 10


def test_rebalancing_is_faulty_but_a_missing_sample_is_not():
    leaders = [{"node-1 leaders": 6}, {}, {"node-1 leaders": 6}, {"node-1 leaders": 2}]
    faulty = FaultyPeriods([], [], [{"clock": 7 * n, **led} for n, led in enumerate(leaders)])
    assert [faulty.overlap((at, at + 1)) for at in (3, 10, 17, 24)] == [False, False, True, False]


def _read_tables(report):
    return [
        {row[:40].strip(): " ".join(row[40:].split()) for row in table.split("\n")}
        for table in report.split("\n\n")
    ]


def test_each_third_reports_calm_and_faulty_periods_separately():
    samples = [
        {
            "clock": 20 * n,
            "timed calls": n,
            "store CPU s": 2 * n + 8 * (n > 3),
            "node-1 client connections": 9 if n % 2 else 1,
            "node-2 client connections": 1 if n % 2 else 9,
        }
        for n in range(7)
    ]
    calls = [(20 * n + 1, 20 * n + (5 if n == 3 else 1.5)) for n in range(6)]
    calm, faulty = _read_tables(format_periods(samples, calls, [(60, 66)]))
    assert calm["share of the time, %"] == "100.0 60.0 100.0"
    assert faulty["share of the time, %"] == "0.0 40.0 0.0"
    assert (calm["timed calls"], faulty["timed calls"]) == ("2.0 1.0 2.0", "0.0 1.0 0.0")
    assert calm["median latency, ms"] == "500.0 500.0 500.0"
    assert faulty["median latency, ms"] == "- 4000.0 -"
    assert calm["store CPU, % of a core"] == "10.0 10.0 10.0"
    assert faulty["store CPU, % of a core"] == "- 50.0 -"
    assert calm["node-1 client connections"] == "5.0 9.0 5.0"
    assert calm["largest share of client connections, %"] == "90.0 90.0 90.0"


def test_single_sample_is_reported():
    assert "calm periods" in format_periods([{"clock": 0, "timed calls": 0}], [], [])
