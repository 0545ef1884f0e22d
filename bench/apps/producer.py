"""What the task queues' applications share: the task's body, and the process that enqueues.

It needs only the standard library, because the other systems have their own environment.
"""

import os
import sys
import time
from collections.abc import Callable

BATCH_SIZE = 1_000
_marks = os.open(os.environ["BENCH_MARKS"], os.O_WRONLY | os.O_APPEND)


def mark_finished() -> None:
    """Appends a byte to a file, whose size is therefore the number of tasks that have run."""
    os.write(_marks, b".")


def serve(enqueue: Callable[[int], object], enqueue_many: Callable[[range], object]) -> None:
    """Obeys lines such as ``single 100`` and ``bulk 4000``, and prints the elapsed and CPU time."""
    for line in sys.stdin:
        mode, count = line.split()
        numbers = range(int(count))
        started, cpu_before = time.perf_counter(), time.process_time()
        if mode == "bulk":
            for first in numbers[::BATCH_SIZE]:
                enqueue_many(numbers[first : first + BATCH_SIZE])
        else:
            for number in numbers:
                enqueue(number)
        print(time.perf_counter() - started, time.process_time() - cpu_before, flush=True)
