"""Group commit for stream appends, so that many appends share one log record and one sync.

The first append after an idle period is proposed immediately. Under load, a record is proposed
every few milliseconds. An append is acknowledged only once its record is applied. Readers can
therefore see all acknowledged data, and writers can't outpace the log.
"""

from collections.abc import Callable
from typing import TypeVar

from perdure.core.batcher import Batcher
from perdure.core.clock import Clock
from perdure.core.errors import PerdureError, TooManyRequests
from perdure.core.limits import KIB, MIB
from perdure.core.summary import Summary
from perdure.engine.commands.actions import Outcome
from perdure.engine.commands.stream_commands import (
    Extension,
    Publish,
    Published,
    StreamAppend,
    StreamOutcome,
    StreamResult,
)
from perdure.node.partition.processor import OnApplied, OnLost

# Maximum size of a record with batched appends.
STREAM_RECORD_BYTES_MAX = 256 * KIB
# The maximum size of a partition's pending appends. Further appends are rejected with status 429.
STREAM_WAITING_BYTES_MAX = 8 * MIB


Addition = StreamAppend | Extension
A = TypeVar("A", bound=Addition)

Propose = Callable[[Publish, OnApplied, OnLost], None]
OnAppended = Callable[[StreamOutcome | PerdureError], None]

_APPEND_BYTES = 64  # estimated overhead per append


_Waiting = tuple[A, OnAppended, float]
"""A queued append, its callback, and the time when it was submitted."""


class Publisher:
    """Batches the appends to one partition's streams.

    The latency of the appends is recorded in ``durations``.
    """

    def __init__(
        self, propose: Propose, clock: Clock, durations: Summary, batcher: Batcher
    ) -> None:
        self._propose = propose
        self._clock = clock
        self._batcher = batcher
        self._appends: list[_Waiting[StreamAppend]] = []
        self._extensions: list[_Waiting[Extension]] = []
        self._size = 0
        self.waiting_bytes = 0
        # These count only successful, non-empty appends.
        self.appended = self.appended_bytes = 0
        self._durations = durations

    def submit(self, addition: Addition, on_done: OnAppended) -> None:
        """Queues an append, and calls ``on_done`` with its outcome.

        Raises:
            TooManyRequests: Too many bytes are already waiting for the log.
        """
        size = len(addition.payload) + _APPEND_BYTES
        if self.waiting_bytes + size > STREAM_WAITING_BYTES_MAX and self.waiting_bytes:
            raise TooManyRequests(
                "appends to streams are arriving faster than the log can store them: retry in a "
                "second"
            )
        if self._size + size > STREAM_RECORD_BYTES_MAX and self._size:
            self._send()
        is_first = not self._size
        self.waiting_bytes += size
        self._size += size
        now = self._clock.monotonic()
        if isinstance(addition, Extension):
            self._extensions.append((addition, on_done, now))
        else:
            self._appends.append((addition, on_done, now))
        if is_first:
            self._batcher.join(self._send)

    def _send(self) -> None:
        size, self._size = self._size, 0
        if not size:
            return  # the batch was sent early because it was full
        appends, self._appends = self._appends, []
        extensions, self._extensions = self._extensions, []
        # This must match the order of ``Published.outcomes``.
        sent: list[_Waiting[StreamAppend] | _Waiting[Extension]] = [*appends, *extensions]

        def on_applied(outcome: Outcome) -> None:
            assert isinstance(outcome, Published)
            self.waiting_bytes -= size
            now, durations = self._clock.monotonic(), self._durations
            for (addition, on_done, since), result in zip(sent, outcome.outcomes, strict=True):
                durations.add(now - since)
                if result.result is StreamResult.DONE and addition.count:
                    self.appended += 1
                    self.appended_bytes += len(addition.payload)
                on_done(result)

        def on_lost(error: PerdureError) -> None:
            self.waiting_bytes -= size
            for _, on_done, _ in sent:
                on_done(error)

        try:
            command = Publish(
                tuple([each[0] for each in appends]), tuple([each[0] for each in extensions])
            )
            self._propose(command, on_applied, on_lost)
        except PerdureError as error:
            on_lost(error)
