"""The rate of calls that exhausts a cloud volume, on a full node whose invocations expire.

It sends the calls from the example in ``docs/capacity.md``. One stored workflow expires per call.
Every rate starts with the same tables, at the start of a drain, when a call writes the most.
"""

import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from bench.processes import BenchFailed
from bench.systems.program import Program
from bench.tables import open_store
from bench.volume.callers import calling
from bench.volume.device import mount_volume
from bench.volume.fill import PROGRAM, table_files
from bench.volume.model import CLOUD, UNLIMITED
from bench.volume.random_keys.caching import cached_tables
from bench.volume.random_keys.calls import GAP_MS
from bench.volume.random_keys.comparison import Comparison
from bench.volume.random_keys.nodes import count_draining, create_data, flush
from bench.volume.random_keys.tables import PARTITIONS, State, Tables, provide_tables
from bench.volume.rows import Row
from bench.volume.run import running

_RATES = (50, 130, 250, 500, 800, 1_200)
_START_SECONDS = 4  # The first expiry is due about when the node is ready.
_EXPIRY_SECONDS = 40  # This outlasts a measurement.
_SATURATED_SHARE = 0.93
# `full-node` measures this many when the page cache holds 8% of the tables.
_UNCACHED_READS_PER_CALL = 2


class _Sample(NamedTuple):
    """What a node did per second, and how many of its partitions were in a drain at the end."""

    calls: float
    operations: float
    bytes_written: float
    server_cpu_s: float
    draining: int


def measure_saturation(run: Comparison) -> Iterator[Row]:
    (tables,) = provide_tables(run.kept, Tables(run.stored, State.DRAINING))
    samples = []
    for rate in run.size(_RATES, _RATES[:2]):
        samples.append(sample := _measure(run, tables, rate))
        at = f"at {rate} calls a second"
        yield Row(f"Calls finished per second {at}", [sample.calls])
        yield Row(f"Operations per call {at}", [sample.operations / sample.calls])
        limit = [CLOUD.operations_per_s]
        yield Row(f"Operations per second {at}", [sample.operations], "The limit", limit)
        limit = [CLOUD.bytes_per_s / 1e6]
        yield Row(f"Written per second {at}, MB", [sample.bytes_written / 1e6], "The limit", limit)
        yield Row(f"Server CPU {at}, cores", [sample.server_cpu_s])
        yield Row(f"Partitions in a drain {at}", [sample.draining])
        if sample.calls < _SATURATED_SHARE * rate:
            break
    uncached = f"with {_UNCACHED_READS_PER_CALL} reads per call added"
    for cache, reads in (("with cached tables", 0), (uncached, _UNCACHED_READS_PER_CALL)):
        points = [(each.calls, each.operations + reads * each.calls) for each in samples]
        rate, is_reached = find_exhausting_rate(points, CLOUD.operations_per_s)
        method = "interpolated" if is_reached else "extrapolated from the highest rate"
        yield Row(f"Calls a second that exhaust the volume, {cache} ({method})", [rate])


def find_exhausting_rate(points: Sequence[tuple[float, float]], limit: float) -> tuple[float, bool]:
    """Returns the rate at which operations reach ``limit``, and whether any point has reached it.

    Points are calls and operations per second. Beyond the highest rate, the operations per call are
    assumed to stay the same, which is cautious, because busier nodes share more of them.
    """
    calls, operations = 0.0, 0.0
    for next_calls, next_operations in sorted(points):
        if next_operations >= limit:
            share = (limit - operations) / (next_operations - operations)
            return calls + share * (next_calls - calls), True
        calls, operations = next_calls, next_operations
    return calls * limit / operations, False


def _measure(run: Comparison, tables: Path, rate: int) -> _Sample:
    with mount_volume(run.work) as volume:
        create_data(run.kept, tables, volume.path)
        _schedule_expiries(volume.path, rate)
        node = Program(volume.path, PROGRAM)
        with cached_tables(volume.path), running(node):
            server = node.measured[0]
            volume.limit(CLOUD)
            with calling(node.port, run.stored, rate) as calls:

                def read_counters() -> tuple[float, ...]:
                    traffic, cpu_s = volume.read_traffic(), server.cpu_ns() / 1e9
                    counts = len(calls), traffic.operations, traffic.bytes_written
                    return time.monotonic(), *counts, cpu_s

                time.sleep(run.size(4, 1))
                before = read_counters()
                time.sleep(run.size(12, 2))
                after = read_counters()
                volume.limit(UNLIMITED)  # to finish any backlog sooner
            if statuses := {call.status for call in calls} - {200}:
                raise BenchFailed(f"calls failed at {rate} a second, with statuses {statuses}")
            flush(node)
        draining = count_draining(volume.path)
    seconds, *counts = (end - start for start, end in zip(before, after, strict=True))
    if not counts[0]:
        raise BenchFailed(f"no call finished at {rate} a second")
    return _Sample(*(count / seconds for count in counts), draining)


def _schedule_expiries(folder: Path, rate: int) -> None:
    """Moves the oldest retention timers, so that ``rate`` invocations a second expire."""
    starts_at_ms = round((time.time() + _START_SECONDS) * 1e3)
    count = rate * _EXPIRY_SECONDS // PARTITIONS
    for file in table_files(folder):
        partition = int(file.parent.name)
        with closing(open_store(file.parent, partition)) as store:
            timers = store.expiries.scan(b"", 2 * count)  # A call has one or two.
            oldest_ms = int.from_bytes(timers[0][0][:8])
            for key, row in timers:
                if (number := (int.from_bytes(key[:8]) - oldest_ms) // GAP_MS) < count:
                    due_ms = starts_at_ms + (number * PARTITIONS + partition) * 1_000 // rate
                    store.expiries.delete(key)
                    store.expiries.put(due_ms.to_bytes(8) + key[8:], row)
            store.flush_inline()
