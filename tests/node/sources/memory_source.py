"""A source in memory: a broker with topics, which outlives the nodes that read it."""

import asyncio
from dataclasses import dataclass, field

from perdure.engine.tables.ruleset import Connection, Subscription
from perdure.node.sources.interface import (
    PositionLost,
    SourceBatch,
    SourceRecord,
    SourceUnavailable,
)


@dataclass
class Topic:
    """Records by part. ``incarnation`` grows if the topic is made again."""

    part_count: int
    incarnation: int = 1
    parts: list[list[tuple[bytes | None, bytes | None]]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.parts = [[] for _ in range(self.part_count)]


class MemoryBroker:
    """Opens clients: ``open_source`` is what a node gets."""

    def __init__(self) -> None:
        self.topics: dict[str, Topic] = {}
        self.clients: list[MemoryClient] = []
        self.is_down = False
        self.keeps_records = True
        self.acknowledged: dict[int, int] = {}  # offsets by part
        self._changed: list[asyncio.Event] = []

    def open_source(
        self, id: str, subscription: Subscription, connection: Connection
    ) -> "MemoryClient":
        client = MemoryClient(self, subscription.source.rpartition("/")[2])
        self.clients.append(client)
        return client

    def append(self, topic: str, part: int, key: bytes | None, value: bytes | None = b"[]") -> None:
        self.topics[topic].parts[part].append((key, value))
        self.wake()

    def make_again(self, topic: str) -> None:
        known = self.topics[topic]
        self.topics[topic] = Topic(known.part_count, known.incarnation + 1)
        self.wake()

    def wake(self) -> None:
        changed, self._changed = self._changed, []
        for event in changed:
            event.set()

    async def wait(self) -> None:
        event = asyncio.Event()
        self._changed.append(event)
        await event.wait()


class MemoryClient:
    def __init__(self, broker: MemoryBroker, topic: str) -> None:
        self.broker = broker
        self.name = topic
        self.is_closed = False

    @property
    def keeps_records(self) -> bool:
        return self.broker.keeps_records

    @property
    def topic(self) -> Topic:
        if self.broker.is_down:
            raise SourceUnavailable("the broker is down")
        return self.broker.topics[self.name]

    async def parts(self) -> tuple[str, ...]:
        return tuple(map(str, range(self.topic.part_count)))

    async def first_position(self, part: str) -> bytes:
        return b"%d/0" % self.topic.incarnation

    async def find_position(self, part: str, to: str) -> bytes:
        offset = 0 if to == "beginning" else len(self.topic.parts[int(part)])
        return b"%d/%d" % (self.topic.incarnation, offset)

    async def open(self, part: str, position: bytes) -> "MemoryReader":
        incarnation, offset = map(int, position.split(b"/"))
        if incarnation != self.topic.incarnation:
            incarnation, offset = self.topic.incarnation, 0
        if offset > len(self.topic.parts[int(part)]):
            raise PositionLost("the part is shorter")
        return MemoryReader(self, int(part), incarnation, offset)

    async def close(self) -> None:
        self.is_closed = True


class MemoryReader:
    def __init__(self, client: MemoryClient, part: int, incarnation: int, offset: int) -> None:
        self.client = client
        self.part = part
        self.incarnation = incarnation
        self.offset = offset

    async def read(self, count_max: int) -> SourceBatch:
        while True:
            topic = self.client.topic
            if topic.incarnation != self.incarnation:
                raise SourceUnavailable("the topic was made again")
            found = topic.parts[self.part][self.offset : self.offset + count_max]
            if found:
                break
            await self.client.broker.wait()
        records = tuple(
            SourceRecord(f"{self.incarnation}/{offset}", key, value, (("offset", str(offset)),), 1)
            for offset, (key, value) in enumerate(found, self.offset)
        )
        self.offset += len(found)
        return SourceBatch(records, b"%d/%d" % (self.incarnation, self.offset))

    def on_applied(self, position: bytes) -> None:
        self.client.broker.acknowledged[self.part] = int(position.split(b"/")[1])

    def lag(self) -> int | None:
        return len(self.client.topic.parts[self.part]) - self.offset

    def close(self) -> None:
        pass
