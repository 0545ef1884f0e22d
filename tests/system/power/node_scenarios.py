"""Scenarios that cut the power of a single node repeatedly, within one history."""

import json
import shutil

from tests.support.polling import until
from tests.system.power import file_contents
from tests.system.power.clients import Load
from tests.system.power.nodes import Node, send
from tests.system.power.run import PowerRun

_REUSED = "cuts in a reused log file"


async def load(run: PowerRun, cuts: int, alteration: str = "") -> None:
    """Cuts during any flush, a commit of the tables, a write of the audit log, or a restart."""
    node = await _start(run, alteration)
    for _ in range(cuts):
        run.clients.start([node], Load())
        await run.clients.wait_acknowledged(run.dice.randint(3, 12))
        match run.dice.choice(("any", "any", "tables", "audit", "restart")):
            case "any":
                node.disk.aim(run.dice.randint(1, 40))
            case "tables":
                node.disk.aim(run.dice.randint(1, 4), file_contents.TABLES_HEADER)
            case "audit":
                node.disk.aim(run.dice.randint(1, 6), file_contents.AUDIT_RECORD)
            case "restart":  # The new process finds unsynced data in the page cache.
                node.kill()
                node.disk.aim(run.dice.randint(1, 40))
                node.start()
        await _survive_cut(run, node)
    await run.finish(node)


async def metadata(run: PowerRun, cuts: int, alteration: str = "") -> None:
    """Cuts as soon as an API key or a deployment is acknowledged.

    The audit log records the outcome next. Its sync would commit the file system's journal and hide
    a missing sync of the metadata, so the cut comes no later than that.
    """
    node = await _start(run, alteration)
    for number in range(cuts):
        assert await run.clients.request(node, "key")
        record = await until(lambda: _last_audit_record(node), lambda record: "of" in record)
        node.disk.aim(1, b'"of":%d,' % (record["seq"] + 1))
        await run.clients.request(node, ("key", "deployment")[number % 2])
        run.power_cycle(node)
        await run.recover(node)
    await run.finish(node)


async def rollover(run: PowerRun, cuts: int) -> None:
    """Cuts while the log moves to a new file of the regular size, and the tables grow."""
    node = await _start(run)
    for _ in range(cuts):
        node.disk.aim(run.dice.randint(1, 14), file_contents.LOG_HEADER)
        run.clients.start([node], Load(("box", "call", "send"), box_bytes=2_000_000))
        await _survive_cut(run, node)
    await run.finish(node)


async def reuse(run: PowerRun, cuts: int) -> None:
    """Cuts while the log moves to a file that has old frames, or soon afterwards.

    A cut counts only if the disk then shows such a file. It doesn't if the node had to create a new
    file, or if the cut has undone the rollover.
    """
    node = await _start(run, "small-log-files")
    traffic = Load(("box", "call", "send"), pause_seconds=0.03)
    run.clients.start([node], traffic)
    await until(lambda: file_contents.log_file_numbers(node.data)[0] > 2, what="recycled log files")
    await run.clients.stop()
    for _ in range(3 * cuts + 10):
        node.disk.aim(run.dice.randint(1, 30), file_contents.LOG_HEADER)
        run.clients.start([node], traffic)
        await run.wait_cut(node)
        run.power_cycle(node)
        run.counts[_REUSED] += file_contents.is_newest_log_file_reused(node.data)
        await run.recover(node)
        if run.counts[_REUSED] == cuts:
            break
    assert run.counts[_REUSED] == cuts, f"only {run.counts[_REUSED]} {_REUSED}"
    await run.finish(node)


async def compaction(run: PowerRun, cuts: int) -> None:
    """Cuts while the tables are copied and replaced."""
    node = await _start(run)
    for _ in range(cuts):
        run.clients.start([node], Load(("box", "call", "send"), 0.15, box_bytes=50_000))
        await run.clients.wait_acknowledged(6)
        node.disk.aim(run.dice.randint(1, 30))
        await _post(node, "/perdure/disk/compact")
        await _survive_cut(run, node)
    await run.finish(node)


async def backup(run: PowerRun, cuts: int) -> None:
    """Cuts while snapshots are written to a directory, and finally restores the node from it."""
    node = run.create_node()
    node.enable_backup()
    await run.start(node)
    for _ in range(cuts):
        run.clients.start([node], Load(pause_seconds=0.15))
        await run.clients.wait_acknowledged(6)
        node.disk.aim(run.dice.randint(1, 40))
        await _post(node, "/perdure/snapshots")
        await _survive_cut(run, node)
    await run.finish(node)
    assert node.terminate() == 0, node.log_tail()
    await node.run_command("snapshots", "verify", *node.local_flags)
    shutil.rmtree(node.data)
    await node.run_command("snapshots", "restore", *node.local_flags)
    await run.recover(node, is_complete=True)


async def _start(run: PowerRun, alteration: str = "") -> Node:
    node = run.create_node()
    if alteration:
        node.alter(alteration)
    await run.start(node)
    return node


async def _survive_cut(run: PowerRun, node: Node) -> None:
    await run.wait_cut(node)
    run.power_cycle(node)
    await run.recover(node)


async def _post(node: Node, path: str) -> None:
    response = await send(node.admin_port, path, {})
    assert response is None or response.status in (200, 202), response


def _last_audit_record(node: Node) -> dict:
    *lines, _unfinished = max(node.data.glob("audit/*.jsonl")).read_text().split("\n")
    return json.loads(lines[-1])
