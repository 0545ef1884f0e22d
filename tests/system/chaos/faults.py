"""The faults of the chaos tests. Each injects one kind of fault repeatedly, and ends it again.

A fault that removes a node for good adds it to ``run.removed``. The seed of the run determines
duration, victim and severity.
"""

import asyncio
import math
import random
import shutil
import sys
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

from tests.support.child_process import ProcessFailed
from tests.support.polling import until
from tests.system.chaos.cluster_view import tail
from tests.system.chaos.run import ChaosRun
from tests.system.namespaces.links import Link, both_ways, one_way
from tests.system.namespaces.machine import Container, remove
from tests.system.namespaces.switch import GATEWAY
from tests.system.process.driver import pause
from tests.system.process.programs import RUNNER, Program, Step

from perdure.core.limits import WAL_FILE_BYTES

Fault = Callable[["FaultContext"], Awaitable[None]]

_CALM_SECONDS = (1.0, 3.0)
CUT_SECONDS = (6.0, 14.0)
# The promised ten seconds, plus the time that a busy machine needs to work off the backlog.
_PROGRESS_SECONDS = 15.0
# A broken link outlasts that limit, so that its repair can't rescue a call.
_BROKEN_SECONDS = 25.0
_FREEZE_SECONDS = 30.0
_REPLACE_SECONDS = 240.0
_LOSS = 0.2
_DELAY_SECONDS = 0.05
_CLOCK_SECONDS = (-7_200.0, -60.0, -2.0, 2.0, 60.0, 7_200.0)
_PADDING_BYTES = 1024 * 1024
_FULL_WORDS = ("wal.disk.full", "partition.flush.failed")
_START_SECONDS = 60.0


class FaultContext:
    """The run, its random numbers, and helpers for faults."""

    def __init__(self, run: ChaosRun, seconds: float, folder: Path) -> None:
        self.run = run
        self.machine = run.machine
        self.dice = random.Random(f"{run.options.seed}/fault")
        self.folder = folder
        self.times = 0
        self.wait_seconds_max = math.inf  # the limit for any operation on a number
        self._ends = time.monotonic() + seconds
        self._never = asyncio.Event()

    async def next_round(self) -> bool:
        """Ends all network faults and waits until the cluster is healthy.

        Returns True if the fault should be injected again, and always the first time.
        """
        started = time.monotonic()
        self.machine.network.heal()
        await self.run.wait_healed()
        await self.wait(*_CALM_SECONDS)
        self.times += 1
        return self.times == 1 or started < self._ends

    async def wait(self, lower: float, upper: float | None = None) -> None:
        """Waits for a fixed or a random time."""
        seconds = lower if upper is None else self.dice.uniform(lower, upper)
        await pause(self._never, seconds)

    async def break_links(self, links: list[Link], *, flaps: bool = False) -> None:
        """Breaks links that the cluster can do without. Calls must keep completing on time."""
        self.wait_seconds_max = _PROGRESS_SECONDS
        ends = time.monotonic() + _BROKEN_SECONDS
        self.machine.network.cut(links)
        while flaps and time.monotonic() < ends:
            await self.wait(1.0, 7.0)
            self.machine.network.heal()
            await self.wait(0.3, 3.0)
            self.machine.network.cut(links)
        await self.wait(ends - time.monotonic())

    def others(self, node: Container) -> list[Container]:
        return [other for other in self.run.nodes if other is not node]

    def restart(self, node: Container) -> None:
        node.kill()
        node.start()


async def partition(context: FaultContext) -> None:
    """Disconnects the node that leads most from the others, and sometimes from clients and
    services."""
    while await context.next_round():
        node = await context.run.find_busiest()
        if context.dice.random() < 0.5:
            context.machine.isolate(node.name, also_gateway=context.dice.random() < 0.5)
        else:
            others = [other.name for other in context.others(node)]
            context.machine.network.cut(both_ways([node.name], others))
        await context.wait(*CUT_SECONDS)


async def one_way_cut(context: FaultContext) -> None:
    """The node that leads most can send but not receive, or the reverse, with one or all others."""
    while await context.next_round():
        node = await context.run.find_busiest()
        others = [other.name for other in context.others(node)]
        if context.dice.random() < 0.4:
            others = [context.dice.choice(others)]
        ways = one_way([node.name], others)
        if context.dice.random() < 0.5:
            ways = one_way(others, [node.name])
        context.machine.network.cut(ways)
        await context.wait(*CUT_SECONDS)


async def broken_link(context: FaultContext, *, flaps: bool = False) -> None:
    """Breaks one link of the node that leads most, alternately in one direction and in both."""
    while await context.next_round():
        node = await context.run.find_busiest()
        links = both_ways([node.name], [context.dice.choice(context.others(node)).name])
        if context.times % 2:
            links = [context.dice.choice(links)]
        await context.break_links(links, flaps=flaps)


async def loss(context: FaultContext) -> None:
    """A fifth of all frames is lost, including those of clients."""
    names = context.machine.network.names
    while await context.next_round():
        context.machine.network.lose(both_ways(names, [*names, GATEWAY]), _LOSS)
        await context.wait(*CUT_SECONDS)


async def delay(context: FaultContext) -> None:
    """Each frame between nodes takes 50 ms in each direction."""
    nodes = [node.name for node in context.run.nodes]
    while await context.next_round():
        context.machine.network.delay(both_ways(nodes, nodes), _DELAY_SECONDS)
        await context.wait(*CUT_SECONDS)


async def freeze(context: FaultContext) -> None:
    """Stops the node that leads most for 30 s. It wakes up and still believes that it leads."""
    while await context.next_round():
        node = await context.run.find_busiest()
        node.freeze()
        await context.wait(_FREEZE_SECONDS)
        node.thaw()


async def kill(context: FaultContext) -> None:
    """Kills the node that leads most, and all its processes."""
    while await context.next_round():
        node = await context.run.find_busiest()
        node.kill()
        await context.wait(0.5, 6.0)
        node.start()


async def clock(context: FaultContext) -> None:
    """The wall clock of the node that leads most jumps forward or back, by seconds or hours."""
    for node in context.run.nodes:
        node.set_clock(0)
    while await context.next_round():
        node = await context.run.find_busiest()
        node.set_clock(context.dice.choice(_CLOCK_SECONDS))
        await context.wait(4.0, 8.0)
        if context.dice.random() < 0.5:
            node.set_clock(0)
    # One clock may stay wrong. Without a correct majority, a leader that is behind would lengthen
    # every sleep by its error, and the clients couldn't finish.
    for other in context.run.nodes:
        if other is not node:
            other.set_clock(0)


async def full_disk(context: FaultContext) -> None:
    """Fills the disk of the node that leads most until it notices, and for a while longer.

    Sometimes the node is killed, and must start with a full disk.
    """
    while await context.next_round():
        node = await context.run.find_busiest()
        known = node.log_path.stat().st_size
        node.disk.fill()
        await _write_until_noticed(context, node, known)
        if context.dice.random() < 0.3:
            node.kill()
            node.disk.free()
            node.start()
        else:
            await context.wait(2.0, 8.0)
            node.disk.free()


async def wiped_disk(context: FaultContext) -> None:
    """A node returns without its log and tables, and then another one with an empty disk.

    Each must wait until an operator replaces it.
    """
    run = context.run
    for keeps_metadata in (True, False):
        await context.next_round()
        node = await run.find_busiest()
        node.kill()
        if keeps_metadata:
            for path in ("MARKER", "wal", "partitions"):
                remove(node.disk.path / node.name / path)
        else:
            node.disk.wipe()
        await rejoin_and_replace(context, node)


async def rolled_back_disk(context: FaultContext) -> None:
    """A node returns with an older state of its disk. Then another node is killed.

    If the node was started since that state, it must notice this itself, and an operator replaces
    its disk. Otherwise leaders must notice. If they counted its records, the kill would lose some.
    """
    run = context.run
    while await context.next_round():
        node = await run.find_busiest()
        kept = context.folder / "kept"
        kept.mkdir()
        node.save_disk(kept)
        is_older = context.times % 2 == 0
        if is_older:
            context.restart(node)
            await run.wait_healed()
        await context.wait(*_CALM_SECONDS)
        node.kill()
        node.disk.restore(kept)
        shutil.rmtree(kept)
        known = node.log_path.stat().st_size
        node.start()
        if is_older:
            await _replace_outdated(context, node, known)
        await run.wait_healed()
        other = context.dice.choice(context.others(node))
        other.kill()
        await context.wait(*_CALM_SECONDS)
        other.start()
        await run.wait_healed()


async def _replace_outdated(context: FaultContext, node: Container, known: int) -> None:
    """Waits until the node reports that its disk is an outdated copy, and replaces the disk."""

    async def read_log() -> str:
        return node.log_path.read_text(errors="replace")[known:]

    await until(read_log, lambda output: "is an outdated copy" in output, timeout=_START_SECONDS)
    node.kill()
    node.disk.wipe()
    await rejoin_and_replace(context, node)


async def _write_until_noticed(context: FaultContext, node: Container, known: int) -> None:
    """Sends large programs until the node has used up its preallocated files, and a write fails."""
    for number in range(4 * WAL_FILE_BYTES // _PADDING_BYTES):
        output = node.log_path.read_text(errors="replace")[known:]
        if any(text in output for text in _FULL_WORDS):
            return
        program = Program(
            name=f"large{context.times}-{number}",
            service=RUNNER,
            key="",
            ops=(Step(is_flaky=False),),
            padding_bytes=_PADDING_BYTES,
        )
        submission = await context.run.send(program)
        await context.run.attach(submission)
    context.run.expect(False, f"{node.name} never finds its disk full: {tail(node)}")


async def rejoin_and_replace(context: FaultContext, node: Container) -> None:
    """Starts a node that has lost its disk, and replaces it after a while."""
    run = context.run
    run.removed.add(node.name)
    node.start()
    await run.wait_healed()
    await context.wait(*_CALM_SECONDS)
    await replace_disk(run, node)
    run.removed.discard(node.name)
    await run.wait_healed()
    await run.wait_storing(node)


async def replace_disk(run: ChaosRun, node: Container) -> None:
    """Runs ``perdure nodes replace`` against another node."""
    command = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "perdure", "nodes", "replace", node.name, "--yes"),
        *("--admin-url", f"http://127.0.0.1:{run.others_admin_port(node)}"),
        stderr=asyncio.subprocess.PIPE,
    )
    timer = asyncio.get_running_loop().call_later(_REPLACE_SECONDS, command.kill)
    _, output = await command.communicate()
    timer.cancel()
    if command.returncode:
        raise ProcessFailed(f"replacing {node.name} failed: {output.decode()}{tail(node)}")


FAULTS: dict[str, Fault] = {
    "partition": partition,
    "one-way": one_way_cut,
    "broken-link": broken_link,
    "flapping-link": partial(broken_link, flaps=True),
    "loss": loss,
    "delay": delay,
    "freeze": freeze,
    "kill": kill,
    "clock": clock,
    "full-disk": full_disk,
    "wiped-disk": wiped_disk,
    "rolled-back-disk": rolled_back_disk,
}
NEEDS_CLOCKS = frozenset({"clock"})
