"""Faults that affect a whole zone, in clusters with latency between zones.

Before each strike and after the last one, the placement must span the zones and the status must
have no warnings. Only the replacement of lost disks needs an operator.
"""

import asyncio
from collections import Counter
from dataclasses import replace
from typing import Any

from tests.support.calls import request
from tests.support.child_process import ProcessFailed
from tests.support.polling import until
from tests.system.chaos.cluster_view import ADMIN, tail
from tests.system.chaos.faults import CUT_SECONDS, Fault, FaultContext, replace_disk
from tests.system.chaos.run import ChaosRun
from tests.system.namespaces.links import both_ways
from tests.system.namespaces.machine import Container

_TWO_ZONES = ("abab",)
_THREE_ZONES = ("abc", "abcabc")
LAYOUTS = (*_THREE_ZONES, *_TWO_ZONES)
"""The zone of each node."""
_PLACED_SECONDS = 240.0


async def kill_zone(context: FaultContext) -> None:
    """Kills all nodes of a zone, and later starts them again."""
    while zone := await _next_zone(context):
        _kill(context, zone)
        await _stay_away(context, zone)
        context.machine.network.heal()
        for node in zone:
            node.start()


async def cut_zone(context: FaultContext) -> None:
    """Disconnects a zone from the other nodes. Clients and services still reach it."""
    while zone := await _next_zone(context):
        _cut_off(context, zone)
        await _stay_away(context, zone)


async def zone_link(context: FaultContext) -> None:
    """Disconnects two of three zones from each other. Both still reach the third."""
    zones = context.run.zones
    while zone := await _next_zone(context):
        other_zone = zones[context.dice.choice(_others(context.run, zone)).name]
        others = [name for name in zones if zones[name] == other_zone]
        await context.break_links(both_ways([node.name for node in zone], others))


async def wipe_zone(context: FaultContext) -> None:
    """Destroys a zone with its disks. An operator then replaces its nodes."""
    run = context.run
    while zone := await _next_zone(context):
        voters = await _read_voters(run, zone[0])
        _kill(context, zone)
        await _stay_away(context, zone)
        if _has_two_zones(run):
            await _continue_without(context, zone, voters)
        await _rejoin_empty(context, zone)


async def abandon_zone(context: FaultContext) -> None:
    """An operator gives up one of two zones that is only cut off. Then the network heals.

    Clients keep calling the abandoned nodes, so the history shows whether they are fenced.
    """
    while zone := await _next_zone(context):
        voters = await _read_voters(context.run, zone[0])
        _cut_off(context, zone)
        await _stay_away(context, zone)
        await _continue_without(context, zone, voters)
        context.machine.network.heal()
        await context.wait(*CUT_SECONDS)
        _kill(context, zone)
        await _rejoin_empty(context, zone)


def find_misplaced(status: dict[str, Any], voters: list[str]) -> list[str]:
    """Lists the logs, tables and metadata whose copies aren't spread evenly over all zones."""
    zone_of = {row["name"]: row["zone"] for row in status["nodes"]}
    groups = {"the metadata": voters}
    for row in status["partitions"]:
        groups[f"log {row['partition']}"] = row["nodeset"]
        tables = [replica["node"] for replica in row["replicas"] if not replica["is_coming"]]
        groups[f"tables {row['partition']}"] = tables
    misplaced: list[str] = []
    for what, names in groups.items():
        copies = Counter(zone_of[name] for name in names)
        counts = [copies[zone] for zone in zone_of.values()]
        if min(counts) == 0 or max(counts) - min(counts) > 1:
            misplaced.append(f"{what} on {names}")
    return misplaced


async def _next_zone(context: FaultContext) -> list[Container]:
    """Waits until the cluster has healed. Returns the next zone's nodes, or none at the end."""
    run = context.run
    has_next = await context.next_round()
    await _wait_placed(run)
    if not has_next:
        return []
    names = sorted(set(run.zones.values()))
    zone = names[(run.options.seed + context.times) % len(names)]
    return [node for node in run.nodes if run.zones[node.name] == zone]


async def _wait_placed(run: ChaosRun) -> None:
    async def find_problems() -> list[str]:
        run.check_alive()
        for node in run.nodes:
            if (status := await run.read_status(node)) is None:
                return [f"{node.name} doesn't respond"]
            reported = [row["what"] for row in status["problems"] if row["severity"] != "note"]
            if found := reported + find_misplaced(status, await _read_voters(run, node)):
                return found
        return []

    await until(find_problems, lambda found: not found, timeout=_PLACED_SECONDS)


async def _stay_away(context: FaultContext, zone: list[Container]) -> None:
    """Waits out an outage. Two remaining zones must take over all partitions by themselves."""
    run = context.run
    await context.wait(*CUT_SECONDS)
    if not _has_two_zones(run):
        run.removed |= {node.name for node in zone}
        await run.wait_healed()
        run.removed.clear()


async def _continue_without(
    context: FaultContext, zone: list[Container], voters: list[str]
) -> None:
    """Continues in the other zone: offline if the metadata's majority was lost."""
    run, others = context.run, _others(context.run, zone)
    run.removed |= {node.name for node in zone}
    remaining = run.zones[others[0].name]
    holders = [node for node in others if node.name in voters]
    if 2 * len(holders) > len(voters):
        await _patch(run, zone[0], f"/perdure/cluster/continue-in-zone?zone={remaining}")
    else:
        for node in others:
            node.kill()
        command = ("perdure", "cluster", "continue-in-zone", remaining, "--offline", "--yes")
        tool = replace(holders[0], service=replace(holders[0].service, command=command))
        tool.start()
        if code := await asyncio.to_thread(tool.wait_exit):
            raise ProcessFailed(f"continue-in-zone exited with {code}: {tail(tool)}")
        for node in others:
            node.start()
    await run.wait_healed()
    await context.wait(*CUT_SECONDS)


async def _rejoin_empty(context: FaultContext, zone: list[Container]) -> None:
    """Starts a zone's nodes on empty disks, and replaces them."""
    run = context.run
    context.machine.network.heal()
    run.removed |= {node.name for node in zone}
    for node in zone:
        node.disk.wipe()
        node.start()
    await asyncio.gather(*(replace_disk(run, node) for node in zone))
    run.removed.clear()
    await run.wait_healed()


async def _patch(run: ChaosRun, lost: Container, path: str) -> None:
    send = run.others_admin(lost)
    response = await run.request_until_done(lambda: send("PATCH", path))
    if response.status not in (200, 202):
        raise ProcessFailed(f"{path} gave {response}")


async def _read_voters(run: ChaosRun, node: Container) -> list[str]:
    port = node.ports[ADMIN]
    response = await run.request_until_done(
        lambda: request(port, "GET", "/perdure/metadata/voters")
    )
    return list(response.json()["voters"])


def _has_two_zones(run: ChaosRun) -> bool:
    return len(set(run.zones.values())) == 2


def _others(run: ChaosRun, zone: list[Container]) -> list[Container]:
    return [node for node in run.nodes if node not in zone]


def _cut_off(context: FaultContext, zone: list[Container]) -> None:
    others = [node.name for node in _others(context.run, zone)]
    context.machine.network.cut(both_ways([node.name for node in zone], others))


def _kill(context: FaultContext, zone: list[Container]) -> None:
    """Kills a zone as a power failure would: at once, and without resetting its connections."""
    _cut_off(context, zone)
    for node in zone:
        node.kill()


ZONE_FAULTS: dict[str, tuple[Fault, tuple[str, ...]]] = {
    "kill-zone": (kill_zone, LAYOUTS),
    "cut-zone": (cut_zone, LAYOUTS),
    "zone-link": (zone_link, _THREE_ZONES),
    "wipe-zone": (wipe_zone, LAYOUTS),
    "abandon-zone": (abandon_zone, _TWO_ZONES),
}
"""Each fault, with the layouts in which it runs."""
