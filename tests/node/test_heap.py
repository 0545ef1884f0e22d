"""The heap of a node's process.

Threads share it: they reserve no address space for heaps of their own. It keeps freed buffers until
the process is trimmed.
"""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the heap is only tuned on Linux")

_PROGRAM = """
import sys, threading
from pathlib import Path
from perdure.node.process_setup import set_up_heap

def reserved():
    found = [line for line in Path("/proc/self/maps").read_text().splitlines() if " ---p " in line]
    bounds = [[int(number, 16) for number in line.split()[0].split("-")] for line in found]
    return sum(32 << 20 < end - start < 64 << 20 for start, end in bounds)

if sys.argv[1] == "shared":
    assert set_up_heap()
done, allocated = threading.Event(), threading.Barrier(5)

def work():
    kept = bytearray(5000)
    allocated.wait()
    done.wait()

before = reserved()
threads = [threading.Thread(target=work) for _ in range(4)]
for thread in threads:
    thread.start()
allocated.wait()
print(reserved() - before)
done.set()
"""


def _heaps(how: str) -> int:
    done = subprocess.run(
        [sys.executable, "-c", _PROGRAM, how], capture_output=True, text=True, check=True
    )
    return int(done.stdout)


@pytest.mark.slow
def test_threads_share_a_heap() -> None:
    assert _heaps("apart") > 0
    assert _heaps("shared") == 0


_BUFFERS = """
from perdure.node.process_setup import HeapTrimmer, _anonymous_bytes, set_up_heap

assert set_up_heap()
trimmer = HeapTrimmer()
buffers = [b"x" * 10_000_000 for _ in range(6)]
used = _anonymous_bytes()
del buffers
kept = _anonymous_bytes()
trimmer.trim_if_grown()
print(used, kept, _anonymous_bytes())
"""


@pytest.mark.slow
def test_freed_buffers_are_kept_until_the_heap_is_trimmed() -> None:
    done = subprocess.run(
        [sys.executable, "-c", _BUFFERS], capture_output=True, text=True, check=True
    )
    used, kept, trimmed = map(int, done.stdout.split())
    assert kept > used - 10_000_000
    assert trimmed < used - 50_000_000


_CYCLES = """
import asyncio, gc
from tests.simulation.harness.environment.loop import run
from perdure.node.process_setup import (
    HeapTrimmer, _anonymous_bytes, set_up_heap, tune_garbage_collection
)

async def main(loop):
    HeapTrimmer().start(loop)
    for _ in range(2):
        cycle = [b"x" * 20_000_000]
        cycle.append(cycle)
        gc.collect()  # moves it to the oldest generation
        del cycle
        used = _anonymous_bytes()
        await asyncio.sleep(61)
        print(used - _anonymous_bytes())

assert set_up_heap()
tune_garbage_collection()
run(1, main)
"""


@pytest.mark.slow
def test_old_reference_cycles_are_released_every_minute(pytestconfig: pytest.Config) -> None:
    output = subprocess.check_output([sys.executable, "-c", _CYCLES], cwd=pytestconfig.rootpath)
    first, second = map(int, output.split())
    assert min(first, second) > 15_000_000
