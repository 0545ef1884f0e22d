"""The connector interface for external systems whose records trigger handlers.

A source is divided into *source partitions* (or *parts*), such as the partitions of a Kafka topic.
Each is read in order by a single leader. An opaque *position* identifies what to read next. The
engine stores the position atomically with the invocations for the preceding records, which gives
exactly-once delivery without any durable state in the connector.
"""

from collections.abc import Callable
from typing import Protocol

import msgspec

from perdure.engine.tables.ruleset import Connection, Subscription


class SourceRecord(msgspec.Struct, frozen=True):
    """A Kafka message or outbox row, in the form that all connectors return."""

    # The invocation ID is derived from this, so it must never repeat within a source partition,
    # even if the source is recreated.
    id: str
    key: bytes | None
    # None for a tombstone.
    value: bytes | None
    # Passed on to the handler.
    headers: tuple[tuple[str, str], ...]
    created_at_ms: int
    # If not empty, the record couldn't be decoded, and is parked with this reason.
    problem: str = ""


class SourceBatch(msgspec.Struct, frozen=True):
    """Consecutive records from a source, and the position at which to continue reading.

    A batch may advance the position even if it contains no records.
    """

    records: tuple[SourceRecord, ...]
    position: bytes


class SourceUnavailable(Exception):
    """Reading failed with a transient error, and will be retried."""


class PositionLost(Exception):
    """The stored position is no longer valid, so an operator has to seek to a new one."""


class PartitionReader(Protocol):
    """Reads one source partition sequentially."""

    async def read(self, count_max: int) -> SourceBatch:
        """Waits for the next batch of up to ``count_max`` records.

        Raises:
            SourceUnavailable: Reading failed, and the source partition must be reopened.
        """
        ...

    def on_applied(self, position: bytes) -> None:
        """Signals that all records before ``position`` are durable and can be acknowledged."""
        ...

    def lag(self) -> int | None:
        """Returns the number of unread records, or None if it is unknown."""
        ...

    def close(self) -> None:
        """Stops reading and releases the reader's resources."""
        ...


class SourceClient(Protocol):
    """One node's connection to a subscription's source.

    Any method may raise ``SourceUnavailable``.
    """

    # True if the source retains records after they have been read.
    keeps_records: bool

    async def parts(self) -> tuple[str, ...]:
        """Returns the names of all source partitions."""
        ...

    async def first_position(self, source_partition: str) -> bytes:
        """Returns the starting position for a new subscription."""
        ...

    async def find_position(self, source_partition: str, to: str) -> bytes:
        """Resolves a seek target to a position.

        ``to`` is ``beginning``, ``end``, or a Unix timestamp in milliseconds.
        """
        ...

    async def open(self, source_partition: str, position: bytes) -> PartitionReader:
        """Starts reading a source partition at ``position``.

        Raises:
            PositionLost: The position no longer exists.
        """
        ...

    async def close(self) -> None:
        """Closes the connection and waits for its threads to exit."""
        ...


OpenSource = Callable[[str, Subscription, Connection], SourceClient]
"""Creates the client for the subscription with the given ID. May raise ``SourceUnavailable``."""
