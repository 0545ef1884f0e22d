"""The interfaces that connect a leader to other partitions, to observers, and to streams."""

from collections.abc import Callable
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
"""Sends an outbox message: (source, target, sequence, message).

Returns 0, or the sequence that the target expects instead. May raise PerdureError.
"""

RouteApplied = Callable[[PartitionId, int, int], None]
"""Acknowledges messages to their source: (target, source, last applied sequence)."""

RouteDropped = Callable[[PartitionId, int, int], None]
"""Informs a target that the source no longer has messages: (source, target, last sequence)."""

Observe = Callable[[PartitionStore, Command, list[Action], bool], None]
"""Called after each record, on followers too; the last argument is whether this node leads."""


class StreamDuties(Protocol):
    """Streams of a partition while this node leads it. Implemented by ``PartitionStreams``."""

    def start(self) -> None: ...

    def stop(self, error: PerdureError) -> None: ...

    def act(self, action: StreamChanged | ForkDecided) -> None: ...

    def ended(self, invocation: InvocationId) -> None: ...

    def open_writers(self, invocation: InvocationId, attempt: int) -> StreamWriters: ...


class NoStreams:
    """Stands in while nothing serves the streams of a partition."""

    def start(self) -> None:
        """Starts nothing, as no reader can come."""

    def stop(self, error: PerdureError) -> None:
        """No reader waits for a change."""

    def act(self, action: StreamChanged | ForkDecided) -> None:
        """Needs nothing, as no reader waits."""

    def ended(self, invocation: InvocationId) -> None:
        """Needs nothing, as no reader waits."""

    def open_writers(self, invocation: InvocationId, attempt: int) -> StreamWriters:
        """Returns writers that refuse everything, so that the service repeats it by HTTP."""
        return _NoWriters()


class _NoWriters:
    def publish(self, publication: Publication, on_stored: Callable[[bool], None]) -> None:
        on_stored(False)
