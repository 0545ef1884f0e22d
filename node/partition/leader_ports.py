"""The interfaces that connect a leader to other partitions, to observers, and to streams."""

from collections.abc import Callable, Container
from typing import Protocol

from perdure.core.errors import PerdureError
from perdure.core.ids import InvocationId, PartitionId
from perdure.engine.commands.actions import Action
from perdure.engine.commands.commands import Command
from perdure.engine.commands.stream_commands import ForkDecided, StreamChanged
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.timers import Outgoing
from perdure.node.invoker.interfaces import StreamWriters
from perdure.proto.stream_frames import Publication

RouteMessage = Callable[[PartitionId, int, int, Outgoing], int]
"""Sends an outbox message from one partition to another.

Called as ``(source, target, sequence, message)``. Returns 0 or, if earlier messages are missing,
the sequence number that the target expects next. May raise PerdureError.
"""

RouteApplied = Callable[[PartitionId, int, int], None]
"""Tells the sending partition that its outbox messages have been applied, up to ``sequence``.

Called as ``(target, source, sequence)``.
"""

RouteDropped = Callable[[PartitionId, int, int], None]
"""Tells the receiving partition that the messages up to ``sequence`` can no longer be resent.

Called as ``(source, target, sequence)``.
"""

Observe = Callable[[PartitionStore, Command, list[Action], bool, Container[InvocationId]], None]
"""A callback that sees every applied record, on followers as well as on the leader.

Called as ``(store, command, actions, is_leading, awaited)``. ``awaited`` contains the invocations
that clients are waiting for, including those that this record ends.
"""


class StreamDuties(Protocol):
    """Serves a partition's streams on its leader. Implemented by ``PartitionStreams``."""

    def start(self) -> None: ...

    def stop(self, error: PerdureError) -> None: ...

    def act(self, action: StreamChanged | ForkDecided) -> None: ...

    def ended(self, invocation: InvocationId) -> None: ...

    def open_writers(self, invocation: InvocationId, attempt: int) -> StreamWriters: ...


class NoStreams:
    """A no-op ``StreamDuties``, used while a partition's streams aren't being served."""

    def start(self) -> None:
        """Does nothing, because no reader can connect."""

    def stop(self, error: PerdureError) -> None:
        """Does nothing, because there are no readers to disconnect."""

    def act(self, action: StreamChanged | ForkDecided) -> None:
        """Does nothing, because there are no readers to notify."""

    def ended(self, invocation: InvocationId) -> None:
        """Does nothing, because there are no readers to notify."""

    def open_writers(self, invocation: InvocationId, attempt: int) -> StreamWriters:
        """Returns writers that reject every write, so that the service falls back to HTTP."""
        return _NoWriters()


class _NoWriters:
    def publish(self, publication: Publication, on_stored: Callable[[bool], None]) -> None:
        on_stored(False)
