"""How long it takes to enqueue tasks one at a time, compared with a bare socket and task queues."""

import math
import random
import socket
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from bench.processes import BenchFailed
from bench.ratios.rows import FLUSH_SECONDS, Row, Run, measure_in_turns
from bench.systems.queues import Celery, Dramatiq, PerdureQueue, Procrastinate, TaskQueue
from perdure.proto.automatic_keys import make_key

_RATIOS_MAX: dict[type[TaskQueue], float] = {Celery: 1, Procrastinate: 1, Dramatiq: math.inf}
_REQUEST = (
    b"POST /Queue/task/send HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n"
    b"idempotency-key: %b\r\ncontent-length: 1\r\n\r\n1"
)


def measure_sends(run: Run) -> Iterator[Row]:
    count = run.size(2_500)  # a turn should be long enough to include a flush of the tables

    def enqueue_ms(system: TaskQueue, settle_s: float) -> float:
        return system.enqueue("single", count, settle_s=settle_s).seconds / count * 1e3

    with ExitStack() as stack:
        own, *others = (_start(kind, run, stack) for kind in (PerdureQueue, *_RATIOS_MAX))
        rounds = measure_in_turns(
            partial(enqueue_ms, own, FLUSH_SECONDS),
            lambda: _time_bare_socket(own.port, count) / count * 1e3,
            *(partial(enqueue_ms, other, 0) for other in others),
        )
    baselines = {"on a bare socket": 1.25} | {
        f"per task in {kind.name.title()}": ratio_max for kind, ratio_max in _RATIOS_MAX.items()
    }
    for index, (baseline, ratio_max) in enumerate(baselines.items(), 1):
        pairs = [(each[0], each[index]) for each in rounds]
        yield Row(f"Time per `SyncClient.send` / {baseline}", pairs, "ms", ratio_max)


def _start(kind: type[TaskQueue], run: Run, stack: ExitStack) -> TaskQueue:
    system = kind(Path(stack.enter_context(tempfile.TemporaryDirectory(dir=run.nodes.folder))))
    stack.callback(system.stop)
    system.launch()
    system.prepare()
    system.enqueue("single", 10, settle_s=0)
    return system


def _time_bare_socket(port: int, count: int) -> float:
    """Returns the seconds that the client's requests take without a client."""
    with socket.create_connection(("127.0.0.1", port)) as sock:
        started = time.perf_counter()
        for _ in range(count):
            key = make_key(random.getrandbits, time_ms=time.time_ns() // 1_000_000)
            sock.sendall(_REQUEST % key.encode())
            response = sock.recv(4096)  # the server writes it in one piece
            if not response.endswith(b'"Accepted"}'):
                raise BenchFailed(f"a send wasn't accepted: {response!r}")
        seconds = time.perf_counter() - started
    time.sleep(FLUSH_SECONDS)  # or the flush would slow down the next system
    return seconds
