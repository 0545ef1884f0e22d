"""Scenarios for operations that happen only once in a node's life.

Each operation first runs to its end, to count its flushes. It is then repeated from the same disk
content, with cuts spread over that count.
"""

import shutil
from collections.abc import Awaitable, Callable

from tests.system.power.clients import Load
from tests.system.power.nodes import Node
from tests.system.power.run import PowerRun
from tests.system.process.backups import create_cluster_snapshots
from tests.system.process.previous_release import CURRENT, PREVIOUS_RELEASE, extract_release

Step = Callable[[], Awaitable[None]]
_SPLIT_PARTITIONS = 6


async def first_start(run: PowerRun, cuts: int) -> None:
    """Cuts while a node creates its data directory and its backup."""
    node = run.create_node()
    node.enable_backup()

    async def operate() -> None:
        node.start()
        await run.wait_started(node)

    async def check() -> None:
        await run.start(node)
        await _check_new_work(node)

    await _sweep(run, cuts, operate, check)


async def upgrade(run: PowerRun, cuts: int) -> None:
    """Cuts during the first start on the data of the previous release."""
    previous = extract_release(PREVIOUS_RELEASE, run.folder / "previous")
    assert previous, f"release {PREVIOUS_RELEASE} isn't in this checkout's history"
    node = run.create_node()
    node.use_program(previous)
    await _create_history(run, node)
    node.use_program(CURRENT)

    async def operate() -> None:
        node.start()
        await run.wait_serving(node)

    await _sweep(run, cuts, operate, lambda: _check_history(run, node))


async def restore(run: PowerRun, cuts: int) -> None:
    """Cuts during a restore, or the restored node's first start, which takes over the backup."""
    node = run.create_node()
    await _create_history(run, node, has_increments=True)
    shutil.rmtree(node.data)
    command = ("snapshots", "restore", *node.local_flags)
    is_restored = False

    async def operate() -> None:
        nonlocal is_restored
        if is_restored := await node.run_command(*command):
            node.start()
            await run.wait_serving(node)

    async def check() -> None:
        if not is_restored and not node.data.exists():
            await node.run_command(*command)
        await _check_history(run, node)

    await _sweep(run, cuts, operate, check)


async def split(run: PowerRun, cuts: int) -> None:
    """Cuts while a running node doubles its partitions."""
    node = run.create_node()
    await _create_history(run, node)
    flags = ("--partitions", str(_SPLIT_PARTITIONS), "--yes", *node.admin_flags)
    is_split = False

    async def prepare() -> None:
        node.start()
        await run.wait_serving(node)
        await create_cluster_snapshots(node.admin_port)

    async def operate() -> None:
        nonlocal is_split
        is_split = await node.run_command("cluster", "split", *flags)

    async def check() -> None:
        await _check_history(run, node)
        if is_split:
            snapshots = await create_cluster_snapshots(node.admin_port)
            assert len(snapshots["partitions"]) == _SPLIT_PARTITIONS, snapshots

    await _sweep(run, cuts, operate, check, prepare)


async def _sweep(
    run: PowerRun, cuts: int, operate: Step, check: Step, prepare: Step | None = None
) -> None:
    """The first cut directly follows the complete operation, and the others interrupt it."""
    (node,) = run.nodes
    node.disk.save()

    async def attempt(flush: int | None) -> int:
        if prepare:
            await prepare()
        before = node.disk.flushes
        if flush:
            node.disk.aim(flush)
        await operate()
        flushes = node.disk.flushes - before
        run.counts["interrupted operations"] += node.disk.is_cut
        print(f"after {flushes} flushes", flush=True)
        run.power_cycle(node)
        await check()
        node.disk.revert()
        node.close()
        return flushes

    for flush in run.spread(await attempt(None), cuts - 1):
        await attempt(flush)


async def _create_history(run: PowerRun, node: Node, *, has_increments: bool = False) -> None:
    """Leaves the node stopped, with some data and a complete backup.

    With ``has_increments``, some of the data follows the last set, so a restore has to replay it.
    """
    node.enable_backup()
    await run.start(node)
    await _add_data(run, node)
    await create_cluster_snapshots(node.admin_port)
    if has_increments:
        await _add_data(run, node)
    assert node.terminate() == 0, node.log_tail()


async def _add_data(run: PowerRun, node: Node) -> None:
    run.clients.start([node], Load())
    await run.clients.wait_acknowledged(30)
    await run.clients.check(node)


async def _check_history(run: PowerRun, node: Node) -> None:
    await run.recover(node, is_complete=True)
    await _check_new_work(node)


async def _check_new_work(node: Node) -> None:
    """The clients don't record this call, because the disk is about to be reverted."""
    response = await node.insist(node.ingress_port, "/Box/new/put", "text")
    assert response.status == 200, response
    await create_cluster_snapshots(node.admin_port)
