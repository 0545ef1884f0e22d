"""What invocations write to disk, and how much of the tables they keep."""

import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import lmdb

from bench import client_load
from bench.processes import BenchFailed
from bench.ratios.rows import CLIENTS, PROGRAM, Row, Run
from bench.shapes.node import STARTED, Node

_DAY_SECONDS = 86_400
_TABLE_BYTES_MAX = 600


def measure_keys(run: Run) -> Iterator[Row]:
    """Compares sends from ``Client``, which have idempotency keys, with sends that have none."""
    stored, count = run.size(200_000), run.size(10_000)

    def send(requests: int, clients: int) -> None:
        calls = client_load.Calls(node.system.port, "/Work/once/send", 0, requests, clients)
        calls = calls._replace(delay_s=_DAY_SECONDS, deadline_s=1_800)
        if (outcome := run.nodes.generator.run(client_load.drive, calls)).failures:
            raise BenchFailed(f"sends failed, with statuses {outcome.statuses}")

    with run.nodes.start(program=PROGRAM) as node:
        # Not with send_many: only single sends can spread the stored ids over the tables.
        send(stored, CLIENTS)
        keyed = _bytes_written(node, partial(send, count, CLIENTS))
        path = f"/Work/once/send?delay={_DAY_SECONDS}s"
        plain = _bytes_written(node, partial(node.load, path, range(count), "0", CLIENTS))
    what = f"Written per send from `Client` with {stored:,} stored / without a key"
    yield Row(what, [(keyed / count, plain / count)], "B", 2)


def measure_tables(run: Run) -> Iterator[Row]:
    count = run.size(10_000)
    with run.nodes.start(program=PROGRAM, is_warm=False) as node:
        node.load("/Shop/rest/send", range(count), clients=CLIENTS)
        node.wait_marked(STARTED, count)
        asleep = _table_bytes(node) / count
    yield Row("Tables per sleeper / the target", [(asleep, _TABLE_BYTES_MAX)], "B", 1)
    with run.nodes.start(program=PROGRAM, is_warm=False) as node:
        node.load("/Shop/plain", range(count), "3", CLIENTS)
        finished = _table_bytes(node) / count
    what = "Tables per finished three-step call / the target"
    yield Row(what, [(finished, _TABLE_BYTES_MAX)], "B", 1)


def _bytes_written(node: Node, action: Callable[[], object]) -> int:
    """Returns the bytes that the server passes to ``write`` calls, which includes responses."""

    def read_total() -> int:
        time.sleep(1.5)  # for the last flush of the tables
        lines = Path(f"/proc/{node.system.measured[0].pid}/io").read_text().splitlines()
        return int(dict(line.split(": ") for line in lines)["wchar"])

    before = read_total()
    action()
    return read_total() - before


def _table_bytes(node: Node) -> int:
    """Stops a node, and returns the size of the pages in use, including their empty parts."""
    node.idle_usage()
    node.system.shut_down()
    total = 0
    for file in (node.system.folder / "data").rglob("data.mdb"):
        copy = Path(tempfile.mkdtemp(dir=node.system.folder))
        with lmdb.open(str(file.parent), readonly=True, lock=False) as tables:
            tables.copy(str(copy), compact=True)
        total += (copy / file.name).stat().st_size
    if not total:
        raise BenchFailed("the data directory has no tables")
    return total
