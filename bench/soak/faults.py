"""The schedule of a soak: one fault or deploy at a time, in shuffled rounds."""

import asyncio
import os
import random
import signal
import time
from contextlib import suppress

from tests.system.chaos.faults import CUT_SECONDS, FAULTS, FaultContext, rejoin_and_replace
from tests.system.process.driver import pause

from bench.soak.clients import HUNG_SECONDS
from bench.soak.nodes import SoakCluster
from bench.soak.periods import Span
from bench.soak.usage import group_processes

_CALM_SECONDS = 30.0
# A single node has no failover. Once its listen backlog is full, clients soon report it as down.
_SHORT_FREEZE_SECONDS = 10.0
_FAULT_SECONDS_MAX = 600.0  # including the recovery
# These faults spare the first node, because a restart would hide its leaks.
_RESTARTING = ("kill", "restart", "wiped-disk", "vanish")
_DISRUPTING = ("partition", "one-way", "broken-link", "flapping-link", "freeze", "kill-workers")
_CLUSTER_WIDE = ("loss", "delay", "store-outage", "deploy", "deploy")
_SINGLE_NODE = ("short-freeze", "kill-workers", "loss", "store-outage", "deploy")


async def inject_faults(cluster: SoakCluster, done: asyncio.Event) -> dict[Span, str]:
    """Injects faults until ``done`` is set. Returns their names, by start and time of healing."""
    faults = FAULTS | {
        "restart": lambda _: cluster.restart(cluster.victim),
        "vanish": _vanish,
        "short-freeze": _freeze_briefly,
        "kill-workers": _kill_workers,
        "store-outage": _cut_store,
        "deploy": lambda _: cluster.deploy(),
    }
    names = [*_RESTARTING, *_DISRUPTING, *_CLUSTER_WIDE] if len(cluster.nodes) > 1 else _SINGLE_NODE
    dice, injected, pending = random.Random(cluster.options.seed), dict[Span, str](), list[str]()
    await pause(done, _CALM_SECONDS)
    while not done.is_set():
        pending = pending or dice.sample(names, len(names))
        name = pending.pop()
        cluster.victim = dice.choice(cluster.nodes[1:] if name in _RESTARTING else cluster.nodes)
        context = FaultContext(cluster, 0, cluster.timeline.folder)  # It strikes only once.
        context.dice = dice
        started = time.monotonic()
        cluster.timeline.note(name if name in _CLUSTER_WIDE else f"{name} of {cluster.victim.name}")
        with cluster.timeline.recording("recovery", name):
            async with asyncio.timeout(_FAULT_SECONDS_MAX):
                await faults[name](context)
                await cluster.wait_healed()
        injected[started, time.monotonic()] = name
        await pause(done, _CALM_SECONDS)
    return injected


async def _vanish(context: FaultContext) -> None:
    """Destroys a machine without closing its connections, and later replaces it."""
    node = context.run.victim
    context.machine.isolate(node.name, also_gateway=True)
    node.kill()
    # The replacement has the same address, so it would reset the connection of a hung call.
    await context.wait(HUNG_SECONDS + _CALM_SECONDS)
    node.disk.wipe()
    context.machine.network.heal()
    await rejoin_and_replace(context, node)


async def _freeze_briefly(context: FaultContext) -> None:
    context.run.victim.freeze()
    await context.wait(_SHORT_FREEZE_SECONDS)
    context.run.victim.thaw()


async def _kill_workers(context: FaultContext) -> None:
    for pid in group_processes(context.run.victim)["workers"]:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


async def _cut_store(context: FaultContext) -> None:
    context.machine.isolate(context.run.store.name)
    await context.wait(*CUT_SECONDS)
    context.machine.network.heal()
