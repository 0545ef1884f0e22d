"""Scenarios in which a write fails. A cut follows each, to expose what only the page cache has."""

import errno
import os
import shutil
import sys
from itertools import cycle, islice
from pathlib import Path
from typing import NamedTuple

from tests.support.polling import until
from tests.system.power import cluster_scenarios, file_contents
from tests.system.power.clients import Load
from tests.system.power.nodes import Node
from tests.system.power.run import PowerRun


class _Fault(NamedTuple):
    content: bytes
    writes: int
    must_stop: bool


_FAULTS = {
    "the log": _Fault(file_contents.LOG_FRAME, 1, must_stop=True),
    "the metadata": _Fault(file_contents.REGISTRY, 1, must_stop=True),
    # The audit log may retry for a few seconds, because it writes its end again.
    "the audit log, briefly": _Fault(file_contents.AUDIT_RECORD, 5, must_stop=False),
    "the audit log": _Fault(file_contents.AUDIT_RECORD, sys.maxsize, must_stop=True),
    "a new log file": _Fault(file_contents.LOG_HEADER, 1, must_stop=True),
    # LMDB reports a full disk as an I/O error too, so a node may retry these.
    "a page of the tables": _Fault(file_contents.TABLES_PAGE, 1, must_stop=False),
    "the header of the tables": _Fault(file_contents.TABLES_HEADER, 1, must_stop=False),
}
_LOAD = Load(("call", "send", "box", "key", "deployment"), pause_seconds=0.1)


async def write_errors(run: PowerRun, cuts: int) -> None:
    """Fails writes to each kind of file in turn."""
    node = run.create_node()
    node.alter("small-log-files")
    await run.start(node)
    for name, fault in islice(cycle(_FAULTS.items()), cuts):
        print(f"failing writes to {name}", flush=True)
        run.clients.start([node], _LOAD)
        await _fail_writes(run, node, fault.content, fault.writes)
        if fault.must_stop:
            what = f"the node stops after a failed write to {name}"
            await until(lambda: not node.is_running, what=what, details=node.log_tail)
            assert node.exit_code() != 0, node.log_tail()
            assert os.strerror(errno.EIO) in node.log_tail(), node.log_tail()
        await _work_and_cut(run, node)
    await run.finish(node)


async def cluster_write_errors(run: PowerRun, cuts: int) -> None:
    """Fails one write to Raft's journal or to the log of one node, and then cuts all nodes."""
    nodes = run.create_nodes(3)
    await run.start(*nodes)
    for content in islice(cycle((file_contents.RAFT_GROUP, file_contents.LOG_FRAME)), cuts):
        node = run.dice.choice(nodes)
        run.clients.start(nodes, Load(pause_seconds=0.15))
        await _fail_writes(run, node, content, 1)
        await _work_and_cut(run, node)
    await cluster_scenarios.finish(run, nodes[0])


async def full_disk(run: PowerRun, cuts: int) -> None:
    """Fills the disk until a request fails. The node must keep running, and recover unaided."""
    node = run.create_node()
    await run.start(node)
    filler = node.disk.path / "filler"
    for _ in range(cuts):
        run.clients.start([node], Load(pause_seconds=0.1))
        await run.clients.wait_acknowledged(10)

        async def is_rejected() -> bool:
            _fill(filler)
            return not await run.clients.request(node, "deployment")

        await until(is_rejected, what="a request fails for lack of space")
        shutil.rmtree(filler)
        await until(lambda: node.check_alive() and run.clients.request(node, "deployment"))
        await run.clients.wait_acknowledged(10)
        node.check_alive()
        run.power_cycle(node)
        await run.recover(node)
    await run.finish(node)


async def _fail_writes(run: PowerRun, node: Node, content: bytes, count: int) -> None:
    """Fails writes until there have been ``count`` failures, or the node has stopped."""
    before = node.disk.failed_writes
    node.disk.fail_writes(content, count)
    await until(
        lambda: node.disk.failed_writes == before + count or not node.is_running,
        what=f"the node stops, or has tried {count} writes that contain {content}",
        details=node.log_tail,
    )
    node.disk.repair()
    assert node.disk.failed_writes > before, f"the node stopped too early{node.log_tail()}"
    run.counts["failed writes"] += node.disk.failed_writes - before


async def _work_and_cut(run: PowerRun, node: Node) -> None:
    """Has the node acknowledge each kind of request, restarting it once if it stops, and cuts."""
    starts = node.starts

    async def is_acknowledged(kind: str) -> bool:
        if not node.is_running and node.starts == starts:
            node.close()
            node.start()
        node.check_alive()
        return await run.clients.request(node, kind)

    for kind in ("call", "key", "deployment") * 3:
        await until(lambda kind=kind: is_acknowledged(kind), what=kind, details=node.log_tail)
    run.power_cycle(*run.nodes)
    await run.recover(*run.nodes)


def _fill(folder: Path) -> None:
    assert folder.parent.is_mount(), "this must never fill the machine's own disk"
    size = 1 << 30
    while size >= 4096:
        try:
            folder.mkdir(exist_ok=True)
            with (folder / "blocks").open("ab") as file:
                os.posix_fallocate(file.fileno(), file.tell(), size)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            size //= 2
