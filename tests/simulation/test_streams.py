"""Streams in a cluster whose leaders, service and connections fail, on simulated time.

A handler of perdure's SDK lets steps publish side by side. Each try of a step says something else.
Readers break off anywhere, and go on at any node. In the end all have the same text: what the steps
have returned.
"""

import asyncio
import json
import random
from collections import Counter
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest
from tests.simulation.harness.cluster.cluster_clients import ClusterClients
from tests.simulation.harness.cluster.cluster_machine import ClusterLife
from tests.simulation.harness.cluster.simulated_cluster import SimulatedCluster
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.environment.ports import SimClock
from tests.simulation.harness.node.simulated_node import DAY_MS, PARTITIONS, Request
from tests.simulation.harness.seeds import batches, chosen, repeatable
from tests.simulation.harness.services.sdk_service import SdkCaller, SdkProcess, catalogue_of, post

from perdure import App, Service, step, streams
from perdure.core.errors import PerdureError
from perdure.core.ids import (
    format_invocation_id,
    make_invocation_id,
    partition_key_of,
    partition_of,
)
from perdure.engine.commands.commands import Invoke
from perdure.engine.commands.stream_commands import StreamResult
from perdure.engine.invocations.notifications import input_entry
from perdure.engine.tables.invocations import HandlerKind, Source, SourceKind, Success, Target
from perdure.engine.tables.streams import Stream
from perdure.node.config.stream_settings import StreamsConfig
from perdure.node.registry.catalogue import Catalogue
from perdure.node.streams.requests import START, Read, StreamResponse, Write
from perdure.node.streams.stream_access import StreamAccess
from perdure.node.streams.stream_readers import Respond
from perdure.sdk.api import stream_requests
from perdure.server.setup.streams import _open_access

PIECES = ["a", "b", "c"]
WORDS = 25
talker = Service("Talker", elsewhere=True)
chance = random.Random()
happened = Counter[str]()


@step
async def say(piece: str) -> list[str]:
    happened["tries"] += 1
    said: list[str] = []
    mark = f"{chance.randrange(1_000_000):06}"
    async with streams.open(piece=piece) as out:
        for number in range(WORDS):
            said.append(f"{piece}{number}:{mark}")
            await out.send(said[-1])
            await asyncio.sleep(chance.choice((0.0, 0.01, 0.1, 0.5)))
            if chance.random() < 0.003:
                raise ConnectionError("the model has hung up")
    return said


@talker.handler
async def talk(pieces: list[str]) -> list[list[str]]:
    return list(await asyncio.gather(*(say(piece) for piece in pieces)))


class TalkingCluster(SimulatedCluster):
    """A cluster with one invocation, whose steps publish."""

    def __init__(self, loop: SimLoop, seed: int) -> None:
        super().__init__(loop, seed)
        app = App(talker)
        self._catalogue = catalogue_of(app)
        lost = self.dice.choice((0.0, 0.02, 0.1))
        self.process = SdkProcess(app, random.Random(seed), self.clock(), lost)
        self.access: dict[ClusterLife, StreamAccess] = {}
        id = make_invocation_id(self.dice.getrandbits(64), self.dice.getrandbits(128))
        command = Invoke(
            id=id,
            target=Target("Talker", "talk", None, HandlerKind.SERVICE),
            source=Source(SourceKind.INGRESS),
            sink=None,
            execute_at_ms=0,
            idempotency_key=None,
            completion_retention_ms=DAY_MS,
            journal_retention_ms=DAY_MS,
            input=input_entry([], json.dumps(PIECES).encode()),
        )
        self.stream = format_invocation_id(id)
        self.request = Request(command)

    def clock(self) -> SimClock:
        return SimClock(self.loop)

    def make_catalogue(self) -> Catalogue:
        return self._catalogue

    def make_caller(self, life: ClusterLife, dice: random.Random) -> SdkCaller:
        return SdkCaller(self.process, dice, life.clock, self.context)

    def streams_url(self, life: ClusterLife) -> str:
        return f"http://{life.machine.name}/"

    def on_opened(self, life: ClusterLife) -> None:
        self.access[life] = _open_access(life.host, StreamsConfig(), life.fabric)

    def submit(self, life: ClusterLife, request: Read | Write, respond: Respond) -> None:
        """Sends a request to a node, or to none if it dies first."""

        def send() -> None:
            try:
                self.access[life].submit(request, respond)
            except PerdureError as error:
                respond(error)

        self.loop.call_soon(send, context=life.context.copy())

    def find(self, name: str) -> Any:
        """Returns the way to a node for writers, or None if it is down."""
        life = next((each for each in self.lives() if each.machine.name == name), None)
        return partial(self.submit, life) if life is not None else None

    async def fail(self) -> None:
        """Kills the service or the stream's leader a few times."""
        partition = partition_of(partition_key_of(self.request.command.id), PARTITIONS)
        for _ in range(self.dice.randint(1, 4)):
            await asyncio.sleep(self.dice.random() * 2)
            leaders = [each for each in self.lives() if each.host.gateway.leads(partition)]
            if self.dice.random() < 0.5 or not leaders:
                self.process.kill()
                happened["service killed"] += 1
            else:
                machine = leaders[0].machine
                await machine.end(self.dice.choice(("kill", "power", "stop")))
                await asyncio.sleep(self.dice.random())
                await machine.start()
                happened["leader lost"] += 1


class Reader:
    """Follows the stream through any node. ``rewinds``: goes back, instead of beginning anew."""

    def __init__(self, cluster: TalkingCluster, *, rewinds: bool) -> None:
        self._cluster = cluster
        self._rewinds = rewinds
        self._dice = random.Random(cluster.dice.getrandbits(64))
        self._at = START
        self.shown: list[str] = []

    async def follow(self) -> None:
        """Reads until the stream is closed."""
        while True:
            lives = self._cluster.lives()
            answer = await self._read(self._dice.choice(lives)) if lives else None
            if answer is None or answer.result == StreamResult.MISSING:
                await asyncio.sleep(0.05)
            elif answer.result == StreamResult.BAD_OFFSET:
                assert not self._rewinds
                self.shown, self._at = [], START
                happened["began anew"] += 1
            else:
                assert answer.is_done
                if answer.rewound >= 0:
                    happened["went back"] += len(self.shown) > answer.rewound
                    del self.shown[answer.rewound :]
                self.shown += json.loads(b"[" + answer.payload + b"]")
                self._at = answer.at
                if answer.is_closed:
                    return

    async def _read(self, life: ClusterLife) -> StreamResponse | None:
        """Returns an answer, or None if the reader breaks off or the node can't answer."""
        size, wait_ms = self._dice.choice((20, 200, 100_000)), self._dice.choice((0, 500, 5_000))
        request = Read(self._cluster.stream, self._at, size, wait_ms, self._rewinds)
        answered: asyncio.Future[StreamResponse | PerdureError] = self._cluster.loop.create_future()
        self._cluster.submit(life, request, partial(_resolve, answered))
        try:
            async with asyncio.timeout(self._dice.choice((0.01, 0.3, 6.0))):
                answer = await answered
        except TimeoutError:
            return None
        return answer if isinstance(answer, StreamResponse) else None


async def live(seed: int, loop: SimLoop) -> None:
    """Runs a cluster until its invocation has ended and all readers know that."""
    cluster = TalkingCluster(loop, seed)
    with patch.object(stream_requests, "fetch", partial(post, cluster.find)):
        await cluster.start()
        clients = ClusterClients(
            cluster.dice, cluster.work, cluster.happened, cluster.node_clients, 0.0, cluster.monitor
        )
        readers = [Reader(cluster, rewinds=bool(number % 2)) for number in range(4)]
        async with asyncio.timeout(600), asyncio.TaskGroup() as group:
            group.create_task(clients.request_until_done(cluster.request))
            group.create_task(cluster.fail())
            for reader in readers:
                group.create_task(reader.follow())
        late = Reader(cluster, rewinds=False)
        await late.follow()
        assert isinstance(cluster.request.result, Success)
        said = json.loads(cluster.request.result.value)
        for reader in (*readers, late):
            assert reader.shown == late.shown
        assert [[each for each in late.shown if each[0] == piece] for piece in PIECES] == said
        assert len(late.shown) == len(PIECES) * WORDS
        happened["connection lost"] += cluster.process.losses
        for machine in cluster.machines:
            await machine.end("kill")


@pytest.mark.slow
@pytest.mark.parametrize("seeds", batches(chosen(share=8), 5), ids=str)
def test_all_readers_end_with_what_the_steps_have_returned(seeds: range) -> None:
    for seed in seeds:
        chance.seed(seed)
        with repeatable(seed):
            run(seed, partial(live, seed))


def _resolve(answered: "asyncio.Future[Any]", answer: object) -> None:
    if not answered.done():
        answered.set_result(answer)


# --- The checks can fail: without one of the rules, some early seed breaks a promise. -------------


def _take_nothing_back(context: object, stream: Stream, piece: str, begin: int) -> Stream:
    return stream


def _forget_sent(writer: streams.StreamWriter) -> None:
    writer._sent.clear()
    writer.on_stored(-1)


@pytest.mark.long
@pytest.mark.parametrize(
    ("rule", "mutant"),
    [
        ("perdure.engine.streams.chunks._take_back", _take_nothing_back),
        ("perdure.sdk.api.streams.StreamWriter.on_channel_end", _forget_sent),
    ],
)
def test_mutation_is_noticed(rule: str, mutant: object, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rule, mutant)
    for seed in range(60):
        chance.seed(seed)
        try:
            run(seed, partial(live, seed))
        except (AssertionError, ExceptionGroup, TimeoutError):
            return
    pytest.fail("no seed noticed")
