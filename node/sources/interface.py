"""The interface of a source: a system whose records call handlers.

A source has parts, such as the partitions of a Kafka topic. Each part is read by one leader, in
order. A position says what to read next. The engine stores it together with the invocations of what
lies before it, so a source needs no memory of its own.
"""

from collections.abc import Callable
from typing import Protocol

import msgspec

from perdure.engine.tables.ruleset import Connection, Subscription


class SourceRecord(msgspec.Struct, frozen=True):
    """A record, as its source has it.

    - ``id``: unique within its part, whatever happens to the source. The id of the invocation
      follows from it.
    - ``value``: None if the record deletes its key.
    - ``headers``: for the handler.
    - ``problem``: why the source can't read the record. It is parked then.
    """

    id: str
    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[str, str], ...]
    created_at_ms: int
    problem: str = ""


class SourceBatch(msgspec.Struct, frozen=True):
    """Records in order, and the position after them. It may have moved without any records."""

    records: tuple[SourceRecord, ...]
    position: bytes


class SourceUnavailable(Exception):
    """Reading failed for a reason that may pass. It is tried again."""


class PositionLost(Exception):
    """Reading can't continue where it was. An operator has to say where to continue."""


class PartitionReader(Protocol):
    """Reads a part from a position on."""

    async def read(self, count_max: int) -> SourceBatch:
        """Waits for the next records, and returns them.

        Raises:
            SourceUnavailable: open the part again.
        """
        ...

    def on_applied(self, position: bytes) -> None:
        """Notes that everything before a position is stored. Sources may acknowledge it now."""
        ...

    def lag(self) -> int | None:
        """Returns how many records were not read yet, or None if the source doesn't say."""
        ...

    def close(self) -> None:
        """Ends reading, and frees what the source holds for it."""
        ...


class SourceClient(Protocol):
    """The connection of one subscription on one node.

    ``keeps_records``: the source still has a record that was read. All methods may raise
    ``SourceUnavailable``.
    """

    keeps_records: bool

    async def parts(self) -> tuple[str, ...]:
        """Returns the names of all parts."""
        ...

    async def first_position(self, source_partition: str) -> bytes:
        """Returns where a new subscription begins."""
        ...

    async def find_position(self, source_partition: str, to: str) -> bytes:
        """Returns the position that an operator asks for.

        ``to``: ``beginning``, ``end``, or a time in milliseconds since 1970.
        """
        ...

    async def open(self, source_partition: str, position: bytes) -> PartitionReader:
        """Starts to read a part from a position on.

        Raises:
            PositionLost: the part doesn't have this position any longer.
        """
        ...

    async def close(self) -> None:
        """Ends the connection, and waits until its threads have ended."""
        ...


OpenSource = Callable[[str, Subscription, Connection], SourceClient]
"""Connects a subscription, by id, to its system. It may raise ``SourceUnavailable``."""
