"""Disk operations and bytes per call, on a new node and with a million invocations stored.

A node with one partition stands for one of the default eight, so it gets an eighth of the stored
invocations and of the calls. Each flush then has as many rows to write as on a full node.
"""

import shutil
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

from bench.loadgen import Load
from bench.systems.program import Program
from bench.volume.model import CLOUD
from bench.volume.rows import Row
from bench.volume.run import PROGRAM, Run, running

_PARTITIONS = 8
_CALLS_PER_S = 100
_FILL_CLIENTS = 50
_FILL_DEADLINE_SECONDS = 3_600


class _Kind(NamedTuple):
    """A kind of call, and its share of the stored invocations."""

    name: str
    path: str
    stored_share: float
    idempotency_key: str = ""


_KINDS = (
    _Kind("three-step call", "/Bench/steps", 0),
    _Kind("three-step call with a random idempotency key", "/Bench/steps", 0.3, "{random}"),
    _Kind("three-step workflow", "/Flow/{random}/run", 0.4),
    _Kind("call that changes an object's state", "/Counter/{random}/add", 0.3),
)


def measure_operations(run: Run) -> Iterator[Row]:
    yield from _measure_kinds(run, None, "new")
    stored = run.size(1_000_000, 8_000)
    with tempfile.TemporaryDirectory(dir=run.work) as folder:
        with running(_make_node(None, Path(folder))) as node:
            loads = []
            for kind in (each for each in _KINDS if each.stored_share):
                count = round(stored / _PARTITIONS * kind.stored_share)
                load = Load(node.port, kind.path, b"3", count, _FILL_CLIENTS)
                load = load._replace(idempotency_key=kind.idempotency_key)
                loads.append(load._replace(deadline_s=_FILL_DEADLINE_SECONDS))
            run.drive(*loads)
            node.shut_down()
        yield from _measure_kinds(run, Path(folder, "data"), f"{stored:,} stored")


def _make_node(stored: Path | None, folder: Path) -> Program:
    if stored:
        shutil.copytree(stored, folder / "data")
    return Program(folder, PROGRAM, ["worker.partition-count=1"])


def _measure_kinds(run: Run, stored: Path | None, label: str) -> Iterator[Row]:
    with run.start(partial(_make_node, stored)) as side:
        before = side.volume.settle()
        side.volume.limit(CLOUD)
        for kind in _KINDS:
            load = side.paced(kind.path, b"3", _CALLS_PER_S / _PARTITIONS, run.size(12, 1))
            run.drive(load._replace(idempotency_key=kind.idempotency_key))
            after = side.volume.settle()
            operations = (after.operations - before.operations) / load.requests
            written = (after.bytes_written - before.bytes_written) / load.requests
            yield Row(f"Operations per {kind.name}, {label}", [operations])
            yield Row(f"Written per {kind.name}, {label}, kB", [written / 1e3])
            before = after
