"""Shapes with much data: payloads, state, finished invocations and snapshots."""

import base64
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from itertools import pairwise

from bench.footprint import disk_mb
from bench.processes import BenchFailed
from bench.shapes.node import PROGRAM, Node, Nodes
from bench.shapes.shape import Figures, Shape, Target

_TABLES = "*.mdb"
_EMPTY_TABLES_MB = 8  # 1 MB for each partition
_RETENTION_SECONDS = 15
_SHRINK_SECONDS = 180
_FILL_BATCH = 2_000
_READS = 100
_PAGES = 10


def measure_payloads(nodes: Nodes, sizes: Sequence[int]) -> Iterator[Figures]:
    """Calls with 4 MB of input, one after the other"""
    text = _random_text(4_000_000)
    with nodes.start() as node:
        empty = node.idle_usage()
        for first, size in pairwise((0, *sizes)):
            node.load("/Store/{n}/measure", range(first, size), f'"{text}"', clients=1)
            usage = node.idle_usage()
            yield {
                "growth of worker memory, MB": usage.worker.memory_mb - empty.worker.memory_mb,
                "growth of server memory, MB": usage.server.memory_mb - empty.server.memory_mb,
            }


def measure_chat(nodes: Nodes, sizes: Sequence[int]) -> Iterator[Figures]:
    """Incompressible messages of 1 kB, appended to a list in an object's state"""
    for size in sizes:
        with nodes.start() as node:
            before = node.usage()
            for _ in range(size):
                node.call("/Store/chat/append", _random_text(1_000))
            cpu_ms = (node.usage().cpu_s - before.cpu_s) / size * 1e3
            node.system.shut_down()  # flushes the tables
            yield {"tables, MB": node.disk_mb(_TABLES), "CPU per message, ms": cpu_ms}


def measure_mapping(nodes: Nodes, sizes: Sequence[int]) -> Iterator[Figures]:
    """Reading one entry of a mapping"""
    return _measure_catalog(nodes, sizes, "get")


def measure_keys(nodes: Nodes, sizes: Sequence[int]) -> Iterator[Figures]:
    """Listing a mapping with one entry, in an object that also has a large mapping"""
    return _measure_catalog(nodes, sizes, "list_tags")


def measure_selection(nodes: Nodes, sizes: Sequence[int]) -> Iterator[Figures]:
    """Checking ten invocations, and selecting by status, alongside finished invocations"""
    with nodes.start() as node:
        node.load("/Work/once/send?delay=86400s", range(10))
        _check(node)  # the first requests import modules
        _select(node)
        for first, size in pairwise((0, *sizes)):
            node.load("/Work/once", range(first, size))
            yield {
                "server CPU per check, ms": min(_check(node) for _ in range(3)),
                "server CPU per selection, ms": min(_select(node) for _ in range(3)),
            }


def measure_snapshots(nodes: Nodes, sizes: Sequence[int]) -> Iterator[Figures]:
    """A snapshot of calls with 100 kB of input, and another after 64 small calls"""
    for size in sizes:
        store = nodes.folder / f"snapshots-{size}"
        store.mkdir()
        with nodes.start(f"snapshots.destination={store.as_uri()}") as node:
            for number in range(size):
                node.call(f"/Store/{number}/measure", _random_text(100_000))
            _take_snapshot(node)
            first_mb = disk_mb(store)
            node.load("/Store/{n}/measure", range(64), '"small"')
            _take_snapshot(node)
            yield {"first snapshot, MB": first_mb, "second snapshot, MB": disk_mb(store) - first_mb}


def measure_expiry(nodes: Nodes, sizes: Sequence[int]) -> Iterator[Figures]:
    """Tables after calls with 200 kB of input have expired"""
    settings = [f"retention.{kind}={_RETENTION_SECONDS}s" for kind in ("journal", "idempotency")]
    for size in sizes:
        with nodes.start(*settings) as node:
            node.load("/Store/{n}/measure", range(size), f'"{_random_text(200_000)}"', clients=8)
            expired = time.perf_counter() + _RETENTION_SECONDS
            tables_mb = [node.disk_mb(_TABLES)]
            while (seconds := time.perf_counter() - expired) < _SHRINK_SECONDS:
                if seconds > 0 and tables_mb[-1] <= _EMPTY_TABLES_MB:
                    break
                node.report_progress(f"tables have {tables_mb[-1]:.0f} MB")
                time.sleep(0.5)
                tables_mb.append(node.disk_mb(_TABLES))
            yield {
                "peak of tables, MB": max(tables_mb),
                "tables in the end, MB": tables_mb[-1],
                "time since the last expiry, s": seconds,
            }


def _measure_catalog(nodes: Nodes, sizes: Sequence[int], handler: str) -> Iterator[Figures]:
    with nodes.start() as node:
        for filled, size in pairwise((0, *sizes)):
            for first in range(filled, size, _FILL_BATCH):
                node.call(
                    "/Catalog/a/fill", {"first": first, "end": min(first + _FILL_BATCH, size)}
                )
            before = node.idle_usage()
            node.load(f"/Catalog/a/{handler}", range(_READS), clients=1)
            yield {"CPU per read, ms": (node.usage().cpu_s - before.cpu_s) / _READS * 1e3}


def _random_text(length: int) -> str:
    return base64.b85encode(os.urandom(length * 4 // 5)).decode().replace("{", ",")  # no "{n}"


def _check(node: Node) -> float:
    """Runs ``perdure check``, and returns the server's CPU time in milliseconds."""
    command = [sys.executable, "-m", "perdure", "check", str(PROGRAM)]
    command += ["--server", f"http://127.0.0.1:{node.system.admin_port}"]
    before = node.idle_usage()
    checked = subprocess.run(command, capture_output=True, text=True)
    if checked.returncode:
        raise BenchFailed(f"perdure check failed: {checked.stdout}{checked.stderr}")
    return (node.usage().server.cpu_s - before.server.cpu_s) * 1e3


def _select(node: Node) -> float:
    """Lists the paused invocations, and returns the server's CPU time in milliseconds."""
    before = node.idle_usage()
    for _ in range(_PAGES):
        node.administer("GET", "/perdure/invocations?status=paused")
    return (node.usage().server.cpu_s - before.server.cpu_s) / _PAGES * 1e3


def _take_snapshot(node: Node) -> None:
    node.administer("POST", "/perdure/snapshots")
    node.wait_until(
        lambda: not node.administer("GET", "/perdure/snapshots")["is_taking"], "taking a snapshot"
    )


_READ_CPU = Target("CPU per read, ms", 1.5, is_ratio=True)
SHAPES = {
    "payloads": Shape(measure_payloads, (10, 100), (Target("growth of worker memory, MB", 42),)),
    "chat": Shape(measure_chat, (60, 600), (Target("tables, MB", 20),)),
    "mapping": Shape(measure_mapping, (1_000, 100_000), (_READ_CPU,)),
    "keys": Shape(measure_keys, (1_000, 100_000), (_READ_CPU,)),
    "selection": Shape(
        measure_selection,
        (3_000, 30_000),
        (
            Target("server CPU per check, ms", 1.5, is_ratio=True),
            Target("server CPU per selection, ms", 1.5, is_ratio=True),
        ),
    ),
    "snapshots": Shape(
        measure_snapshots, (60, 600), (Target("second snapshot, MB", 2, is_ratio=True),)
    ),
    "expiry": Shape(
        measure_expiry, (150, 1_500), (Target("tables in the end, MB", _EMPTY_TABLES_MB),)
    ),
}
