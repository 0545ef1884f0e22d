"""How long it takes to enqueue tasks one at a time, compared with a bare socket and task queues."""

import math
import random
import socket
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from bench.processes import BenchFailed
from bench.ratios.rows import FLUSH_SECONDS, Row, Run
from bench.systems.queues import Celery, Dramatiq, PerdureQueue, Procrastinate, TaskQueue
from perdure.proto.automatic_keys import make_key

_ROUNDS = 5
_RATIOS_MAX: dict[type[TaskQueue], float] = {Celery: 1, Procrastinate: 1, Dramatiq: math.inf}
_REQUEST = (
    b"POST /Queue/task/send HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n"
    b"idempotency-key: %b\r\ncontent-length: 1\r\n\r\n1"
)


def measure_sends(run: Run) -> Iterator[Row]:
    count = run.size(2_500)  # a turn should be long enough to include a flush of the tables
    with ExitStack() as stack:
        own, *others = (_start(kind, run, stack) for kind in (PerdureQueue, *_RATIOS_MAX))
        rounds = [
            [
                own.enqueue("single", count).seconds,
                _time_bare_socket(own.port, count),
                *(other.enqueue("single", count, settle_s=0).seconds for other in others),
            ]
            for _ in range(_ROUNDS)
        ]
    own_ms, bare_ms, *others_ms = (median(each) / count * 1e3 for each in zip(*rounds, strict=True))
    what = "Time per `SyncClient.send`"
    yield Row(f"{what} / on a bare socket", own_ms, bare_ms, "ms", 1.25)
    for (kind, ratio_max), other_ms in zip(_RATIOS_MAX.items(), others_ms, strict=True):
        yield Row(f"{what} / per task in {kind.name.title()}", own_ms, other_ms, "ms", ratio_max)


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
