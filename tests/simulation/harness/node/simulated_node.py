"""Simulates a node that keeps losing its power, with a service and clients.

One seed is one machine with its data directory, a service that keeps running, and clients that
repeat each request under its id until they know the result. The node starts as in production
(node/bootstrap/node_identity.py, node/runtime/single_node_runtime.py), but with simulated disk,
tables, threads, time and random numbers. A *life* is one run of the node's process.

Checks: Every acknowledged invocation completes once, with the result of its service. A recorded
step is never executed again and never changes its value
(tests/simulation/harness/services/service.py). Two invocations never run under one key. Each
counter has counted every add exactly once.
"""

import asyncio
import hashlib
import json
import random
from collections import Counter
from collections.abc import Coroutine, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

from tests.simulation.harness.environment import limit_overrides
from tests.simulation.harness.environment.disk import PowerLoss, SimDisk
from tests.simulation.harness.environment.loop import SimLoop
from tests.simulation.harness.environment.ports import (
    SimClock,
    SimEntropy,
    SimExecutor,
    SimStore,
    SimTables,
)
from tests.simulation.harness.services.registered_service import make_catalogue
from tests.simulation.harness.services.service import Ledger, Program, SimService

from perdure.cluster.metadata.file_store import FileMetadata
from perdure.core.errors import PerdureError
from perdure.core.hashing import key_partition_key
from perdure.core.ids import InvocationId, make_invocation_id, partition_key_of
from perdure.engine.commands.actions import Existing, Outcome
from perdure.engine.commands.commands import Invoke, Signal
from perdure.engine.invocations.notifications import input_entry
from perdure.engine.tables.invocations import (
    HandlerKind,
    Result,
    Source,
    SourceKind,
    Status,
    Success,
    Target,
)
from perdure.engine.tables.keys import object_group, state_suffix
from perdure.node.bootstrap.node_identity import establish_identity
from perdure.node.partition.gateway import LocalPartition
from perdure.node.partition.rule_adoption import RuleSource
from perdure.node.runtime.interfaces import RuntimeOptions, RuntimePorts
from perdure.node.runtime.single_node_runtime import SingleNodeRuntime
from perdure.node.sources.connectors import open_source
from perdure.node.sources.interface import OpenSource
from perdure.node.upkeep.compactor import CompactionPorts
from perdure.proto import service_pb2 as pb
from perdure.storage.wal import WalSizes

T = TypeVar("T")

PARTITIONS = 3
KEYS = ("alice", "bob")
SIZES = WalSizes(first_file=128 * 1024, file=256 * 1024, free_min=4096, reserve=8192)
DAY_MS = 24 * 3600 * 1000
CAPACITY = 1 << 30
TIMEOUT_SECONDS = 600.0


class Violation(AssertionError):
    """The node broke a guarantee to a client."""


@dataclass
class Request:
    """A client's request, which is repeated until its result is known."""

    command: Invoke
    is_acknowledged: bool = False
    result: Result | None = None

    def finish(self, result: Result) -> None:
        if self.result is not None and self.result != result:
            raise Violation(f"{self.command.id.hex()} had another result before")
        self.result = result


@dataclass(frozen=True, kw_only=True)
class Faults:
    """Faults of one life. Times are in virtual seconds."""

    seconds: float
    power_loss_after_steps: int | None
    sync_failure_after: int | None
    is_slow: bool
    is_flaky: bool
    full_at: float | None
    clock_step_ms: int
    ending: str

    @staticmethod
    def draw(dice: random.Random) -> "Faults":
        return Faults(
            seconds=dice.choice((0.05, 0.3, 1.5)),
            power_loss_after_steps=dice.randint(1, 700) if dice.random() < 0.5 else None,
            sync_failure_after=dice.randint(0, 80) if dice.random() < 0.1 else None,
            is_slow=dice.random() < 0.4,
            is_flaky=dice.random() < 0.5,
            full_at=dice.random() * 0.3 if dice.random() < 0.15 else None,
            clock_step_ms=dice.choice((0, 0, 1_000, -300)),
            ending=dice.choice(("stop", "kill", "power")),
        )


HEALED = Faults(
    seconds=120.0,
    power_loss_after_steps=None,
    sync_failure_after=None,
    is_slow=False,
    is_flaky=False,
    full_at=None,
    clock_step_ms=0,
    ending="stop",
)


@dataclass
class SimulatedNode:
    """The machine, the service and the clients of one seed."""

    seed: int
    requests: list[Request] = field(default_factory=list[Request])
    ledger: Ledger = field(default_factory=Ledger)
    happened: Counter[str] = field(default_factory=Counter[str])
    wall_ms: int = 0
    open_source: OpenSource = open_source
    rule_source: RuleSource | None = None

    def __post_init__(self) -> None:
        self.dice = random.Random(self.seed)
        self.disk = SimDisk(random.Random(self.dice.getrandbits(64)), CAPACITY)
        self.tables = [SimTables(self.disk, map_bytes=20_000) for _ in range(PARTITIONS)]
        self.trace = hashlib.sha256()
        for _ in range(self.dice.randint(3, 8)):
            self.requests.append(self._draw_request())

    def leave_out(self, numbers: frozenset[int]) -> None:
        """Removes requests by number."""
        kept = enumerate(self.requests)
        self.requests = [request for number, request in kept if number not in numbers]

    def run(self, lives: int) -> str:
        """Runs ``lives`` lives with faults and one without, in which all requests must complete.

        Returns a hash of all events.
        """
        with limit_overrides.drawn(self.dice):
            for number in range(lives):
                self._run_life(number, Faults.draw(self.dice))
            self._run_life(lives, HEALED)
        for request in self.requests:
            self.check(request)
        return self.trace.hexdigest()

    def _run_life(self, number: int, faults: Faults) -> None:
        loop = SimLoop(self.dice.getrandbits(64))
        self.disk.capacity = CAPACITY
        ending = faults.ending
        try:
            life = self.make_life(faults, loop)
            if not loop.run_until_complete(life.run()):
                ending = self.dice.choice(("kill", "power"))
            if loop.failures:
                raise loop.failures[0]
        except PowerLoss:
            ending = "power"
        finally:
            loop.discard()
        if ending == "power":
            self.disk.lose_power()
        else:
            self.disk.kill()
        self.wall_ms += int(loop.time() * 1000) + faults.clock_step_ms
        self.happened[ending] += 1
        self.note("end", number, ending, self.disk.steps)

    def make_life(self, faults: Faults, loop: SimLoop) -> "NodeLife":
        """Returns the next run of the node's process."""
        return NodeLife(self, faults, loop)

    def note(self, *event: object) -> None:
        """Adds an event to the hash."""
        self.trace.update(repr(event).encode())

    def expected_counts(self) -> Counter[str]:
        """Returns how often all requests together add to each key."""
        counts = Counter[str]()
        for request in self.requests:
            if request.command.target.service == "Counter":
                counts[request.command.target.key or ""] += 1
            else:
                _count_adds(_program_of(request.command), counts)
        return counts

    def _draw_request(self) -> Request:
        dice = self.dice
        if dice.random() < 0.25:
            key: str | None = dice.choice(KEYS)
            assert key is not None
            target = Target("Counter", "add", key, HandlerKind.EXCLUSIVE)
            partition_key = key_partition_key(key)
            body = b"[]"
        else:
            target = Target("Worker", "go", None, HandlerKind.SERVICE)
            partition_key = dice.getrandbits(64)
            body = json.dumps(_draw_program(dice, depth=2)).encode()
        command = Invoke(
            id=make_invocation_id(partition_key, dice.getrandbits(128)),
            target=target,
            source=Source(SourceKind.INGRESS),
            sink=None,
            execute_at_ms=0,
            idempotency_key=None,
            completion_retention_ms=DAY_MS,
            journal_retention_ms=dice.choice((0, DAY_MS)),
            input=input_entry([], body),
        )
        return Request(command)

    def check(self, request: Request) -> None:
        name = request.command.id.hex()
        if not isinstance(request.result, Success):
            raise Violation(f"{name} ended with {request.result}")
        if request.result.value != self.ledger.outputs[request.command.id]:
            raise Violation(f"{name} has another result than its service gave")
        if request.command.target.service == "Worker":
            results = json.loads(request.result.value)
            for step, value in _expected_runs(request.command, results):
                if self.ledger.known[request.command.id, step] != value:
                    raise Violation(f"{name} ended with another value for {step}")
        self.note("result", name, request.result.value)


class NodeLife:
    """One run of the node's process."""

    def __init__(self, world: SimulatedNode, faults: Faults, loop: SimLoop) -> None:
        self.world = world
        self.faults = faults
        self.loop = loop
        self.dice = random.Random(world.dice.getrandbits(64))
        self.clock = SimClock(loop, world.wall_ms)
        self.failed = asyncio.Event()
        self.failure: BaseException | None = None
        self.host: SingleNodeRuntime

    async def run(self) -> bool:
        """Starts, serves and stops. Returns False if a failed sync ended it."""
        disk = self.world.disk
        if self.faults.power_loss_after_steps is not None:
            disk.power_loss_at = disk.steps + self.faults.power_loss_after_steps
        disk.sync_failure_at = self.faults.sync_failure_after
        disk.on_sync = self._spend
        try:
            await self._until_failed(self.boot())
        except OSError:
            assert self.faults.sync_failure_after is not None
            return False
        if self.failure is None:
            await self._until_failed(self._serve())
        if self.failure is not None:
            self.world.happened["sync failed"] += 1
            return False
        if self.faults.ending == "stop":
            await self._until_failed(self.host.close())
        return self.failure is None

    async def _until_failed(self, work: Coroutine[Any, Any, None]) -> None:
        working = asyncio.ensure_future(work)
        failing = asyncio.ensure_future(self.failed.wait())
        await asyncio.wait(
            (working, failing), timeout=TIMEOUT_SECONDS, return_when=asyncio.FIRST_COMPLETED
        )
        if not working.done() and not failing.done():
            raise Violation("the node makes no progress")
        failing.cancel()
        if not working.done():
            working.cancel()
            await asyncio.gather(working, return_exceptions=True)
        else:
            working.result()

    async def boot(self) -> None:
        """Starts the node as in production, until it leads all partitions."""
        world = self.world
        metadata = FileMetadata(world.disk, self._make_thread())
        entropy = SimEntropy(self.dice)
        identity = await establish_identity(
            world.disk, metadata, entropy, ("sim", "n1"), PARTITIONS
        )
        catalogue = make_catalogue()
        stores, compaction = self.make_tables()
        ports = RuntimePorts(
            disk=world.disk,
            open_env=stores.__getitem__,
            compaction=compaction,
            metadata=metadata,
            clock=self.clock,
            entropy=entropy,
            log_thread=self._make_thread(),
            housekeeping_thread=self._make_thread(),
            storage_thread=self._make_thread(),
            caller=SimService(world.ledger, self.dice, self.clock, is_flaky=self.faults.is_flaky),
            catalogue=lambda: catalogue,
            on_failure=self._on_failure,
            wal_sizes=SIZES,
            open_source=world.open_source,
            rule_source=world.rule_source,
        )
        self.host = SingleNodeRuntime(identity, ports, RuntimeOptions(slots=4, software="sim"))
        await self.host.open()
        world.happened["replayed"] += self.host.boot_statistics.records_replayed
        world.happened["torn"] += self.host.boot_statistics.torn_at is not None

    def make_tables(self) -> tuple[Sequence[SimStore], CompactionPorts | None]:
        """Returns this life's access to the tables, and what compacts them."""
        return [SimStore(tables) for tables in self.world.tables], None

    async def _serve(self) -> None:
        clients = [
            asyncio.ensure_future(self._request_until_done(request))
            for request in self.world.requests
            if request.result is None
        ]
        helpers = [asyncio.ensure_future(self._complete_awakeables())]
        if self.faults.full_at is not None:
            helpers.append(asyncio.ensure_future(self._fill_disk(self.faults.full_at)))
        if self.faults is HEALED:
            async with asyncio.timeout(self.faults.seconds):
                await asyncio.gather(*clients)
                await self._wait_until_done()
        else:
            await asyncio.sleep(self.faults.seconds)
        for task in (*clients, *helpers):
            task.cancel()
        await asyncio.gather(*clients, *helpers, return_exceptions=True)
        for task in (*clients, *helpers):
            if not task.cancelled() and task.exception() is not None:
                raise task.exception() or AssertionError

    async def _request_until_done(self, request: Request) -> None:
        """Repeats a request under the same id until its result is known."""
        await asyncio.sleep(self.dice.random() * 0.05)
        while request.result is None:
            reply: asyncio.Future[Result | PerdureError] = self.loop.create_future()
            try:
                self.host.gateway.propose(
                    request.command,
                    partition_key_of(request.command.id),
                    partial(self._on_accepted, request, reply),
                    partial(_resolve, reply),
                    is_awaited=request.command.id[-1] % 2 == 0,
                )
            except PerdureError:
                await asyncio.sleep(0.02)
                continue
            outcome = await reply
            if isinstance(outcome, PerdureError):
                await asyncio.sleep(0.02)
            else:
                request.finish(outcome)

    def _on_accepted(
        self, request: Request, reply: "asyncio.Future[Result | PerdureError]", outcome: Outcome
    ) -> None:
        if request.is_acknowledged and not isinstance(outcome, Existing):
            raise Violation(f"{request.command.id.hex()} was acknowledged and then forgotten")
        request.is_acknowledged = True
        if isinstance(outcome, Existing) and outcome.result is not None:
            _resolve(reply, outcome.result)
        else:
            self.host.gateway.wait(request.command.id, partial(_resolve, reply))

    async def _complete_awakeables(self) -> None:
        """Completes awakeables, repeatedly if the outcome is unknown."""
        awakeables = self.world.ledger.awakeables
        while True:
            await asyncio.sleep(self.dice.choice((0.005, 0.05)))
            for (invocation, index), is_done in list(awakeables.items()):
                if not is_done:
                    await self._signal(invocation, index)

    async def _signal(self, invocation: InvocationId, index: int) -> None:
        note = pb.NotificationMessage(signal_idx=index, value=pb.Value(content=b"hello %d" % index))
        command = Signal(invocation, index, "", note.SerializeToString(), False)
        reply: asyncio.Future[Outcome | PerdureError] = self.loop.create_future()
        try:
            self.host.gateway.propose(
                command,
                partition_key_of(invocation),
                partial(_resolve, reply),
                partial(_resolve, reply),
            )
        except PerdureError:
            return
        if not isinstance(await reply, PerdureError):
            self.world.ledger.awakeables[invocation, index] = True

    async def _wait_until_done(self) -> None:
        """Waits until all counters are right and no work is left."""
        expected = self.world.expected_counts()
        while True:
            if self._counts() == expected and not has_work(self.host.partitions):
                return
            await asyncio.sleep(0.05)

    def _counts(self) -> Counter[str]:
        counts = Counter[str]()
        for key in KEYS:
            store = self.host.gateway.store(key_partition_key(key))
            entry = store.state.get(object_group("Counter", key), state_suffix(b"n"))
            if entry is not None:
                counts[key] = int(entry.value)
                if counts[key] > self.world.expected_counts()[key]:
                    raise Violation(f"{key} was added to {counts[key]} times")
        return counts

    async def _fill_disk(self, at: float) -> None:
        await asyncio.sleep(at)
        disk = self.world.disk
        disk.capacity -= disk.free_bytes()
        await asyncio.sleep(0.3)
        disk.capacity = CAPACITY
        self.world.happened["full"] += 1

    def _spend(self) -> None:
        self.clock.spent += self.dice.random() * (0.004 if self.faults.is_slow else 0.0004)

    def _make_thread(self) -> SimExecutor:
        return SimExecutor(random.Random(self.dice.getrandbits(64)), delay_ms_max=2)

    def _on_failure(self, failure: BaseException) -> None:
        if self.faults.sync_failure_after is None:
            raise failure
        self.failure = failure
        self.failed.set()


def has_work(partitions: list[LocalPartition]) -> bool:
    """True if an invocation runs or a message to another partition is pending."""
    return any(
        store.scan_statuses(Status.INVOKED, Status.INVOKED, b"", 1) or store.outbox.scan(b"", 1)
        for store in (led.processor.store for led in partitions)
    )


def _resolve(reply: "asyncio.Future[T]", outcome: T) -> None:
    if not reply.done():
        reply.set_result(outcome)


def _draw_program(dice: random.Random, depth: int) -> Program:
    program: Program = []
    for _ in range(dice.randint(1, 5)):
        match dice.choice(("run", "run", "sleep", "add", "post", "call", "awake")):
            case "run":
                program.append(["run"])
            case "sleep":
                program.append(["sleep", dice.choice((1, 30, 200))])
            case "call" if depth:
                program.append(["call", _draw_program(dice, depth - 1)])
            case "awake":
                program.append(["awake"])
            case "post":
                program.append(["post", dice.choice(KEYS)])
            case _:
                program.append(["add", dice.choice(KEYS)])
    return program


def _program_of(command: Invoke) -> Program:
    program: Program = json.loads(pb.InputCommandMessage.FromString(command.input).value.content)
    return program


def _count_adds(program: Program, counts: Counter[str]) -> None:
    for kind, *arguments in program:
        if kind in ("add", "post"):
            counts[arguments[0]] += 1
        elif kind == "call":
            _count_adds(arguments[0], counts)


def _expected_runs(command: Invoke, results: list[object]) -> list[tuple[str, object]]:
    """The values that a program's own runs contributed to its output."""
    runs: list[tuple[str, object]] = []
    position = 0
    for number, (kind, *_) in enumerate(_program_of(command)):
        if kind in ("sleep", "post"):
            continue
        if kind == "run":
            runs.append((f"run {number}", results[position]))
        position += 1
    return runs
