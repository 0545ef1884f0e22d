"""The soak distinguishes a leak from a warm-up, a sawtooth and an outage."""

import platform
import socket
from importlib import import_module

import pytest
from bench.soak.growth import find_growth, format_thirds
from bench.soak.heap import read_heap, write_heap
from bench.soak.server import TIMERS_MS

MEMORY = "node-1 malloc MB"


@pytest.mark.parametrize(
    ("memory", "has_grown"),
    [
        pytest.param(lambda n: 200 + n % 10 * 20, False, id="sawtooth"),
        pytest.param(lambda n: 200 + n % 10 * 20 + n / 5, True, id="leak under a sawtooth"),
        pytest.param(lambda n: 2 * min(n, 100), False, id="warm-up"),
        pytest.param(lambda n: 50 if 150 < n < 155 else 200, False, id="outage"),
        pytest.param(lambda n: 200 + 9 * (n >= 200), False, id="within five percent"),
        pytest.param(lambda n: 200 + 11 * (n >= 200), True, id="beyond five percent"),
        pytest.param(lambda n: 20 + 1.5 * (n >= 200), False, id="within the margin"),
    ],
)
def test_only_a_rising_floor_fails(memory, has_grown):
    samples = [{MEMORY: memory(n)} for n in range(301)]
    assert bool(find_growth(samples, [MEMORY])) == has_grown


@pytest.mark.parametrize(
    ("records", "has_grown"),
    [
        pytest.param(lambda n: 31_000 + n % 9 * 3_000, False, id="steady"),
        pytest.param(
            lambda n: 31_000 + n % 9 * 3_000 + 10_000 * (n >= 200), False, id="fewer dips"
        ),
        pytest.param(lambda n: n * 3_000, True, id="never trimmed"),
        pytest.param(lambda n: 26_000 + n % 9 * 2_500 + n * 500, True, id="one log never trimmed"),
    ],
)
def test_log_has_grown_only_if_it_stays_above_its_earlier_median(records, has_grown):
    samples = [{"log records": records(n)} for n in range(301)]
    assert bool(find_growth(samples, ["log records"])) == has_grown


@pytest.mark.parametrize(
    ("resident", "has_grown"),
    [
        pytest.param(lambda n: 137 + 8 * (n > 120) + 4 * (n > 190), False, id="higher peaks"),
        pytest.param(lambda n: 137 + n / 5, True, id="leak"),
    ],
)
def test_resident_memory_has_grown_only_if_it_stays_above_its_earlier_median(resident, has_grown):
    samples = [{"node-1 server MB": resident(n)} for n in range(301)]
    assert bool(find_growth(samples, ["node-1 server MB"])) == has_grown


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")
def test_heap_counts_small_and_large_objects_until_they_are_freed(tmp_path):
    def measure():
        write_heap(tmp_path)
        return read_heap(tmp_path, socket.gethostname())

    assert read_heap(tmp_path, socket.gethostname()) == {}
    leaked = [[object() for _ in range(200_000)], [bytes(10_000) for _ in range(2_000)]]
    held = measure()
    leaked.clear()
    freed = measure()
    assert held["objects"] - freed["objects"] > 190_000
    assert held["malloc MB"] - freed["malloc MB"] > 19


def test_column_without_samples_fails():
    assert find_growth([{MEMORY: 1}] * 10 + [{}] * 10, [MEMORY]) == [
        f"{MEMORY} couldn't be measured"
    ]


def test_each_third_has_its_own_cost_and_latency():
    samples = [
        {"minute": n, "calls": 600 * n, "timed calls": n, "server CPU s": 0.6 * n * n}
        for n in range(4)
    ]
    rows = [" ".join(row.split()) for row in format_thirds(samples, [0.01, 0.02, 0.04]).split("\n")]
    assert rows[1:4] == [
        "calls per second 10.0 10.0 10.0",
        "server CPU per call, ms 1.0 3.0 5.0",
        "median latency, ms 10.0 20.0 40.0",
    ]


def test_single_sample_is_reported():
    assert MEMORY in format_thirds([{"minute": 0, "calls": 0, "timed calls": 0, MEMORY: 3}], [])


@pytest.mark.slow
def test_shortened_timers_exist():
    for (module, name), value in TIMERS_MS.items():
        assert getattr(import_module(f"perdure.node.snapshots.{module}"), name) > value
