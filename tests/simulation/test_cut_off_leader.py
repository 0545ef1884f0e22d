"""Reads at a leader that is cut off, while another node leads already and has changed everything.

The node doesn't know of its successor for up to 15 s. Until then it must not answer from its
tables: whoever has got the present value from another node would get an older one.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import cache, partial
from typing import Any, NamedTuple, TypeVar

import msgspec
import pytest
from tests.simulation.harness.cluster.cluster_machine import ClusterLife
from tests.simulation.harness.cluster.simulated_cluster import SimulatedCluster
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.node.simulated_node import DAY_MS, PARTITIONS

from perdure.admin.api.http.forwarding import ForwardRequest, LeaderForwarder
from perdure.admin.api.http.requests import Response
from perdure.admin.sql.local_tables import LocalTables
from perdure.cluster.metadata.register_store import CasOutcome, Registers, Versioned
from perdure.cluster.protocol.log_types import NodeId
from perdure.core.errors import (
    MetadataUnavailable,
    OutcomeUnknown,
    PartitionUnavailable,
    PerdureError,
)
from perdure.core.hashing import key_partition_key
from perdure.core.ids import make_invocation_id, partition_of
from perdure.engine.commands.commands import Invoke
from perdure.engine.commands.stream_commands import StreamResult
from perdure.engine.invocations.notifications import input_entry
from perdure.engine.tables.invocations import HandlerKind, Source, SourceKind, Target
from perdure.engine.tables.keys import object_group, state_suffix
from perdure.engine.tables.streams import stream_partition_key
from perdure.node.config.stream_settings import StreamsConfig
from perdure.node.partition.gateway import FoundInvocation
from perdure.node.partition.leader_directory import LeaderDirectory
from perdure.node.runtime.cluster_runtime import ClusterPorts
from perdure.node.streams.requests import (
    START,
    Create,
    Delete,
    Describe,
    Read,
    StreamResponse,
    Write,
)
from perdure.node.streams.stream_access import NamedRequest, StreamAccess
from perdure.server.setup.streams import _open_access

T = TypeVar("T")

KEY = "alice"
KEY_HASH = key_partition_key(KEY)
PARTITION = partition_of(KEY_HASH, PARTITIONS)


def _names(pattern: str) -> list[str]:
    """Returns names of streams in the partition of the object."""
    names = map(pattern.format, range(100))
    return [
        each for each in names if partition_of(stream_partition_key(each), PARTITIONS) == PARTITION
    ]


OLD, NEW = _names("stream-{}")[:2]  # NEW and SHORT don't exist before the cut
SHORT = _names("short-{}")[0]
ID = make_invocation_id(KEY_HASH, 1)
GET_STATE = ForwardRequest(PARTITION, "GET", "/perdure/state/Counter/alice", None, None, b"")
SOON_MS = 6_000  # when the invocation runs: another node leads by then
TEXT = "text/plain"


class CuttableRegisters:
    """The metadata as one machine reaches it."""

    def __init__(self, inner: Registers, is_cut: Callable[[], bool]) -> None:
        self._inner = inner
        self._is_cut = is_cut

    async def get(self, key: str) -> Versioned | None:
        return await self._reach(self._inner.get(key))

    async def scan(self, prefix: str) -> dict[str, Versioned]:
        return await self._reach(self._inner.scan(prefix))

    async def cas(self, key: str, expected: int | None, value: bytes) -> CasOutcome:
        return await self._reach(self._inner.cas(key, expected, value))

    def watch(self, prefix: str, hint: Callable[[str], None]) -> Callable[[], None]:
        return self._inner.watch(prefix, lambda key: None if self._is_cut() else hint(key))

    async def _reach(self, work: Coroutine[Any, Any, T]) -> T:
        if self._is_cut():
            work.close()
            raise MetadataUnavailable("the network is cut")
        return await work


class Parts(NamedTuple):
    """The parts of a node that answer reads."""

    life: ClusterLife
    streams: StreamAccess
    forwarder: LeaderForwarder
    tables: LocalTables


class ReadCluster(SimulatedCluster):
    """A cluster whose nodes answer all kinds of reads."""

    def __init__(self, loop: SimLoop, seed: int) -> None:
        super().__init__(loop, seed)
        self.parts: dict[ClusterLife, Parts] = {}

    def equip(self, life: ClusterLife, ports: ClusterPorts) -> ClusterPorts:
        def is_cut() -> bool:
            return self.network.is_cut(life.machine.host, "metadata")

        return msgspec.structs.replace(ports, registers=CuttableRegisters(ports.registers, is_cut))

    def on_opened(self, life: ClusterLife) -> None:
        host = life.host
        directory = LeaderDirectory(NodeId(host.identity.node_id), host, life.fabric)
        forwarder = LeaderForwarder(host.gateway, directory)

        forwarder.start(lambda _: _respond(life))
        streams = _open_access(host, StreamsConfig(), life.fabric)
        tables = LocalTables(host.partitions, is_single_node=False)
        self.parts[life] = Parts(life, streams, forwarder, tables)

    def leader(self) -> Parts:
        """Returns the node that leads the partition and can reach the others."""
        found = [
            self.parts[life]
            for life in self.lives()
            if life.host.gateway.leads(PARTITION) and not self.is_cut(life)
        ]
        return found[0]

    def has_leader(self) -> bool:
        return any(
            life.host.gateway.leads(PARTITION) for life in self.lives() if not self.is_cut(life)
        )

    def is_cut(self, life: ClusterLife) -> bool:
        return self.network.is_cut(life.machine.host, "another")

    def start_inside(self, life: ClusterLife, work: Coroutine[Any, Any, T]) -> "asyncio.Task[T]":
        return self.loop.create_task(work, context=life.context.copy())


def _count(life: ClusterLife) -> int:
    store = life.host.gateway.store(KEY_HASH)
    entry = store.state.get(object_group("Counter", KEY), state_suffix(b"n"))
    return int(entry.value) if entry is not None else 0


async def _respond(life: ClusterLife) -> Response:
    """Responds as the admin API does, from the tables of a node."""
    return Response(200, [], b"%d" % _count(life))


async def _ask(node: Parts, request: NamedRequest) -> StreamResponse:
    """Asks until there is an answer, as clients do."""
    while True:
        with suppress(OutcomeUnknown):
            return await node.streams.request(request)
        await asyncio.sleep(0.1)


async def _output(node: Parts) -> object:
    """Ingress: output, status and attach, and the rights for an invocation."""
    found: asyncio.Future[FoundInvocation | PerdureError | None] = (
        node.life.world.loop.create_future()
    )
    node.life.host.gateway.look_up(ID, found.set_result)
    row = await found
    if isinstance(row, PerdureError):
        raise row
    return row is not None and row.result is not None


async def _state(node: Parts) -> object:
    return (await node.forwarder.respond(GET_STATE, partial(_respond, node.life))).body


async def _sql(node: Parts) -> object:
    """A statement, which goes to the next leader if this node can't open the tables."""
    while node.life.host.gateway.leads(PARTITION):
        with suppress(PartitionUnavailable):
            opened = await node.tables.open([PARTITION], [])
            opened.snapshots[PARTITION].close()
            return _count(node.life)
        await asyncio.sleep(0.1)
    return 1


async def _text(node: Parts) -> object:
    return (await _ask(node, Read(OLD, START, 1000))).payload


async def _tail(node: Parts) -> object:
    return (await _ask(node, Read(OLD, None, 1000))).at.position


async def _poll(node: Parts) -> object:
    """A long poll of a reader that has what was there before the cut."""
    known = (await _ask(node, Read(OLD, START, 3))).at
    return (await _ask(node, Read(OLD, known, 1000, 500))).payload


async def _properties(node: Parts) -> object:
    return (await _ask(node, Describe(OLD))).at.position


async def _append(node: Parts) -> object:
    """An append to a stream that only the new leader knows."""
    return (await _ask(node, Write(NEW, TEXT, b"x", 1))).result


async def _delete(node: Parts) -> object:
    """The deletion of such a stream, which the new leader has not seen yet."""
    return (await _ask(node, Delete(SHORT))).result


async def _listed(node: Parts) -> object:
    return [each.name for each in await node.streams.list("stream-", "", 10)]


READS: dict[str, Callable[[Parts], Awaitable[object]]] = {
    "output": _output,
    "state": _state,
    "sql": _sql,
    "text of a stream": _text,
    "end of a stream": _tail,
    "long poll": _poll,
    "properties of a stream": _properties,
    "list of streams": _listed,
    "append to a new stream": _append,
    "deletion of a new stream": _delete,  # only at the old leader
}


class Seen(NamedTuple):
    """What a read returned: ``present`` at the new leader, ``cut_off`` at the old one if at all,
    ``healed`` at the old one in the end."""

    present: object
    cut_off: object
    healed: object


NOTHING = "no answer"


async def _live(loop: SimLoop, seen: dict[str, Seen]) -> None:
    cluster = ReadCluster(loop, 1)
    await cluster.start()
    await cluster.until(cluster.has_leader, "the partition is led")
    old = cluster.leader()
    await _inside(cluster, old, partial(_ask, request=Create(OLD, TEXT, payload=b"one", count=1)))
    invoke = Invoke(
        id=ID,
        target=Target("Counter", "add", KEY, HandlerKind.EXCLUSIVE),
        source=Source(SourceKind.INGRESS),
        sink=None,
        execute_at_ms=old.life.clock.now_ms() + SOON_MS,
        idempotency_key=None,
        completion_retention_ms=DAY_MS,
        journal_retention_ms=DAY_MS,
        input=input_entry([], b"[]"),
    )
    accepted = loop.create_future()
    cluster.node_clients()[0].propose(invoke, KEY_HASH, accepted.set_result, accepted.set_exception)
    await accepted

    cluster.network.isolate(old.life.machine.host)
    await cluster.until(cluster.has_leader, "another node leads")
    new = cluster.leader()
    await _inside(cluster, new, partial(_ask, request=Write(OLD, TEXT, b"two", 1)))
    for name in (NEW, SHORT):
        await _inside(cluster, new, partial(_ask, request=Create(name, TEXT)))
    await cluster.until(lambda: _count(new.life) == 1, "the invocation ran")
    assert old.life.host.gateway.leads(PARTITION), "the old leader knows of the new one"

    present: dict[str, object] = {
        name: await _inside(cluster, new, read) for name, read in READS.items() if read != _delete
    }
    waiting = {name: cluster.start_inside(old.life, read(old)) for name, read in READS.items()}
    await asyncio.wait(waiting.values(), timeout=3.0)
    assert old.life.host.gateway.leads(PARTITION), "the old leader knows of the new one"
    cut_off = {name: _outcome(task) for name, task in waiting.items()}
    cluster.network.heal()
    for name, task in waiting.items():
        seen[name] = Seen(present.get(name, StreamResult.DONE), cut_off[name], await task)
    for machine in cluster.machines:
        await machine.end("kill")


async def _inside(cluster: ReadCluster, node: Parts, read: Callable[[Parts], Any]) -> Any:
    return await cluster.start_inside(node.life, read(node))


def _outcome(task: "asyncio.Task[object]") -> object:
    return task.result() if task.done() else NOTHING


@cache
def _seen() -> dict[str, Seen]:
    seen: dict[str, Seen] = {}
    run(1, lambda loop: _live(loop, seen))
    return seen


@pytest.mark.parametrize("name", READS)
def test_cut_off_leader_gives_no_old_answer(name: str) -> None:
    seen = _seen()[name]
    assert seen.cut_off in (NOTHING, seen.present)
    assert seen.healed == seen.present
