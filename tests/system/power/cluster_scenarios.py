"""Scenarios that cut the power of one node of a cluster, or of all nodes simultaneously."""

from collections.abc import Sequence

from tests.support.polling import until
from tests.system.power import file_contents
from tests.system.power.clients import Load
from tests.system.power.nodes import Node
from tests.system.power.run import PowerRun

_LOAD = Load(pause_seconds=0.15)


async def load(run: PowerRun, cuts: int) -> None:
    """Cuts during any flush, a commit of the tables, or a write of Raft's journal."""
    nodes = run.create_nodes(3)
    await _form(run, nodes)
    for number in range(cuts):
        victims = _choose_victims(run, number)
        after = run.dice.choice((b"", file_contents.RAFT_GROUP, file_contents.TABLES_HEADER))
        run.clients.start(nodes, _LOAD)
        await run.clients.wait_acknowledged(run.dice.randint(5, 15))
        _aim(victims, run.dice.randint(1, 2 if after else 30), after)
        await _survive_cut(run, victims)
    await finish(run, nodes[0])


async def formation(run: PowerRun, cuts: int) -> None:
    """Cuts while three new nodes form a cluster, at flushes that a first formation has counted."""
    nodes = run.create_nodes(3)
    for node in nodes:
        node.disk.save()
    before = [node.disk.flushes for node in nodes]
    for node in nodes:
        node.start()
    for node in nodes:
        await run.wait_started(node)
    flushes = min(node.disk.flushes - count for node, count in zip(nodes, before, strict=True))
    for number, flush in enumerate(run.spread(flushes, cuts)):
        run.rack.cut(node.disk for node in nodes)
        for node in nodes:
            node.close()
            node.disk.revert()
        victims = _choose_victims(run, number)
        _aim(victims, flush)
        for node in nodes:
            node.start()
        # This formation may take fewer flushes, and an idle cluster makes none.
        await run.wait_started(victims[0])
        run.counts["interrupted operations"] += victims[0].disk.is_cut
        run.power_cycle(*victims)
        await run.start(*nodes)
        for node in nodes:
            response = await node.insist(node.ingress_port, f"/Box/{node.name}/put", "text")
            assert response.status == 200, response


async def growth(run: PowerRun, cuts: int) -> None:
    """Cuts a fourth node at ever later stages of joining, sometimes along with all the others."""
    *founders, newcomer = run.create_nodes(4)
    await _form(run, founders)
    for number in range(cuts):
        victims = [newcomer, *founders] if number % 3 == 1 else [newcomer]
        run.clients.start(founders, _LOAD)
        await run.clients.wait_acknowledged(5)
        _aim(victims, run.dice.randint(2, 10) + 6 * min(number, 4))
        newcomer.start()
        await run.wait_cut(newcomer)
        run.power_cycle(*victims)
        if len(victims) > 1:
            await run.recover(*founders)
        else:
            await run.clients.check(founders[0])
    await run.recover(newcomer)
    await finish(run, newcomer)


async def trim(run: PowerRun, cuts: int) -> None:
    """Cuts just after a node has recorded a trim, in a cluster whose first log files are gone."""
    nodes = run.create_nodes(3)
    for node in nodes:
        node.alter("small-log-files")
    await _form(run, nodes)
    run.clients.start(nodes, Load(("box", "call"), pause_seconds=0.3))
    await until(
        lambda: all(file_contents.log_file_numbers(node.data)[0] > 1 for node in nodes),
        what="every node has recycled a log file",
    )
    await run.clients.stop()
    for number in range(cuts):
        victims = _choose_victims(run, number)
        _aim(victims, run.dice.randint(1, 6), file_contents.TRIM_FRAME)
        run.clients.start(nodes, Load(("box", "call", "send"), 0.5, box_bytes=80_000))
        await _survive_cut(run, victims)
    await finish(run, nodes[0])


async def finish(run: PowerRun, node: Node) -> None:
    """Checks the whole history, that the cluster heals, and that its replicas match."""
    await run.finish(node)
    await node.run_command("cluster", "wait", "--timeout", "100s", *node.admin_flags)
    await node.run_command("log", "verify", *node.admin_flags)


async def _form(run: PowerRun, nodes: Sequence[Node]) -> None:
    """Starts a new cluster. At-most-once steps need its leaders to have heard from every node."""
    await run.start(*nodes)
    await nodes[0].run_command("cluster", "wait", "--timeout", "100s", *nodes[0].admin_flags)


def _choose_victims(run: PowerRun, number: int) -> list[Node]:
    return run.dice.sample(run.nodes, 1 if number % 3 == 1 else len(run.nodes))


def _aim(victims: Sequence[Node], flush: int, after: bytes = b"") -> None:
    victims[0].disk.aim(flush, after, [node.disk for node in victims[1:]])


async def _survive_cut(run: PowerRun, victims: Sequence[Node]) -> None:
    await run.wait_cut(victims[0])
    run.power_cycle(*victims)
    if len(victims) == 1:  # The others carry on, so the node has to catch up.
        await run.clients.wait_acknowledged(10)
    await run.recover(*victims)
