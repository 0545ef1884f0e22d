"""Times the lists of the admin API with a million stored invocations.

``python -m bench.admin_lists --invocations 1000000`` prepares the tables of a node, starts it, and
prints the response times of the web UI's requests, and the CPU time that the node needs for each.
The latter hardly depends on what else the machine does.
"""

import argparse
import http.client
import json
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

import msgspec

from bench.processes import Process, free_port
from perdure.core.hashing import hash_parts, key_partition_key
from perdure.core.ids import (
    InvocationId,
    format_invocation_id,
    make_invocation_id,
    partition_of,
)
from perdure.engine.tables.futures import Future
from perdure.engine.tables.invocations import (
    Completed,
    Failure,
    HandlerKind,
    Invocation,
    Paused,
    Progress,
    Source,
    SourceKind,
    Spec,
    Status,
    Success,
    Suspended,
    Target,
    status_key,
    target_key,
)
from perdure.engine.tables.journal import Entry
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.meta import META_KEY, Meta
from perdure.engine.tables.partition_store import PartitionStore
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType
from perdure.storage.data_directory import PARTITIONS_FOLDER
from perdure.storage.kv_store import MapFull
from perdure.storage.lmdb_store import LmdbStore

_DAY_MS = 86_400_000
_PLAIN_SERVICES = 20
_JOURNAL_STEPS = 10_000
_ROWS_PER_COMMIT = 20_000
_REQUESTS = 40
_TIMER = Future(0, (1,))


def main() -> None:
    """Prepares the tables, and prints a table of response times."""
    parser = argparse.ArgumentParser(prog="python -m bench.admin_lists", description=__doc__)
    parser.add_argument("--invocations", type=int, default=1_000_000)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="lists-") as work:
        folder = Path(work)
        with running_node(folder):
            pass  # it creates the data directory
        began = time.perf_counter()
        long_one = _fill(next(folder.rglob(PARTITIONS_FOLDER)), options.invocations)
        print(f"{options.invocations:,} invocations written in {time.perf_counter() - began:.0f} s")
        with running_node(folder) as (port, node):
            for name, path in _requests(long_one):
                print(f"{name:<40} {_measure(port, node, path)}", flush=True)


@contextmanager
def running_node(folder: Path) -> Iterator[tuple[int, Process]]:
    """Runs a node, and yields its admin port and process."""
    ports = [free_port() for _ in range(3)]
    names = ("BIND_ADDRESS", "INGRESS__BIND_ADDRESS", "ADMIN__BIND_ADDRESS")
    env = {f"PERDURE_{name}": f"127.0.0.1:{port}" for name, port in zip(names, ports, strict=True)}
    env["PERDURE_BASE_DIR"] = str(folder / "data")
    child = Process([sys.executable, "-m", "perdure", "server"], env, folder / "node.log")
    try:
        child.wait_healthy(f"http://127.0.0.1:{ports[2]}/health", ports[2])
        yield ports[2], child
    finally:
        child.stop()


def _fill(folder: Path, count: int) -> str:
    """Writes invocations of the last day; returns the id of one with a long journal."""
    stores = [
        open_store(folder / str(number), number) for number in range(len(list(folder.iterdir())))
    ]
    now_ms = round(time.time() * 1000)
    written = [0] * len(stores)
    long_one = None
    for number in range(count):
        created_at_ms = now_ms - _DAY_MS + number * _DAY_MS // count
        target, partition_key = _target(number)
        id = make_invocation_id(partition_key, created_at_ms << 80 | number)
        partition = partition_of(partition_key, len(stores))
        store = stores[partition]
        spec = Spec(
            number, target, Source(SourceKind.INGRESS), None, created_at_ms, 0, None, _DAY_MS, 0
        )
        row, status = _row(number, spec)
        store.invocations.put(id, row)
        store.statuses.put(status_key(status, created_at_ms, id), 0)
        store.targets.put(target_key(target, created_at_ms, id), 0)
        if isinstance(row, Completed):
            failure = Failure(500, f"payment {number} was refused")
            store.results.put(id, row.spec, Success(b'"done"') if row.is_success else failure)
        if long_one is None and isinstance(row, Suspended):
            long_one = format_invocation_id(id)
            _write_journal(store, id, row)
        written[partition] += 1
        if written[partition] % _ROWS_PER_COMMIT == 0:
            commit(store)
    for store in stores:
        commit(store)
        store.close()
    assert long_one is not None
    return long_one


def _target(number: int) -> tuple[Target, int]:
    """Returns the target of an invocation, and its partition key. Every tenth has an object."""
    if number % 10:
        service = f"Shop{number % _PLAIN_SERVICES}"
        return Target(service, "order", None, HandlerKind.SERVICE), hash_parts(number)
    key = f"order-{number}"
    return Target("Cart", "pay", key, HandlerKind.EXCLUSIVE), key_partition_key(key)


def _row(number: int, spec: Spec) -> tuple[Invocation, Status]:
    """Returns a row: one of a hundred failed, is paused, or waits, and the others succeeded."""
    at_ms = spec.created_at_ms
    progress = Progress(2, 2, None, at_ms, at_ms, 0, False)
    match number % 100:
        case 1:
            return Paused(spec, progress), Status.PAUSED
        case 2:
            return Suspended(spec, progress, _TIMER, 0), Status.SUSPENDED
        case kind:
            return Completed(spec, progress, at_ms + 20, kind != 3), Status.COMPLETED


def _write_journal(store: PartitionStore, id: InvocationId, row: Suspended) -> None:
    """Gives an invocation a long journal, whose first step it awaits."""
    for index in range(_JOURNAL_STEPS):
        step = pb.RunCommandMessage(name=f"step {index}", result_completion_id=index + 1)
        entry = Entry(MessageType.RUN_COMMAND, step.SerializeToString(), row.spec.created_at_ms)
        store.journal.put(id, index_suffix(index), entry)
    progress = msgspec.structs.replace(row.progress, journal_length=_JOURNAL_STEPS)
    store.invocations.put(id, msgspec.structs.replace(row, progress=progress))


def open_store(folder: Path, partition: int) -> PartitionStore:
    env = LmdbStore(folder)
    raw = env.get(META_KEY)
    assert raw is not None, "the node has written its tables"
    meta = msgspec.msgpack.decode(raw, type=Meta)
    return PartitionStore(env, meta.fingerprint, partition)


def commit(store: PartitionStore) -> None:
    flush = store.freeze()
    while True:
        try:
            flush.run()
        except MapFull:
            store.kv_store.grow()
        else:
            store.finish(flush)
            return


def _requests(long_one: str) -> Iterator[tuple[str, str]]:
    """Yields requests of the web UI's pages, by name."""
    newest = "/perdure/invocations?order=newest&limit=50"
    yield "newest", newest
    yield "newest of a service", f"{newest}&service=Shop3"
    yield "newest of an object", f"{newest}&service=Cart&key=order-500"
    yield "newest of a key", f"{newest}&key=order-500"
    yield "newest of a keyed service", f"{newest}&service=Cart"
    yield "paused", f"{newest}&status=paused"
    yield "failed", f"{newest}&result=failed"
    yield "failed with a message", f"{newest}&result=failed&error=refused"
    yield "no match", f"{newest}&handler=nothing"
    yield "an invocation, last 200 of 10,000 steps", f"/perdure/invocations/{long_one}?last=200"
    yield "why it waits", f"/perdure/invocations/{long_one}/why"
    yield "overview", "/perdure/overview"
    yield "deployments", "/perdure/deployments"
    yield "a word", "/perdure/find?q=order-500"
    yield "objects", "/perdure/objects/Cart"
    yield "objects with a prefix", "/perdure/objects/Cart?prefix=order-77"
    yield "an object", "/perdure/objects/Cart/order-500"


def _measure(port: int, node: Process, path: str) -> str:
    """Returns the response times of a request as text."""
    connection = http.client.HTTPConnection("127.0.0.1", port)
    times: list[float] = []
    cpu_seconds = node.cpu_seconds()
    for _ in range(_REQUESTS):
        began = time.perf_counter()
        connection.request("GET", path)
        response = connection.getresponse()
        body = response.read()
        times.append(1000 * (time.perf_counter() - began))
        assert response.status == 200, body
    cpu_ms = 1000 * (node.cpu_seconds() - cpu_seconds) / _REQUESTS
    document = json.loads(body)
    rows = next((len(each) for each in document.values() if isinstance(each, list)), 0)
    return (
        f"{median(times):7.1f} ms, slowest {max(times):7.1f} ms, CPU {cpu_ms:5.1f} ms, {rows} rows"
    )


if __name__ == "__main__":
    main()
