"""Debounced and batched calls that are waiting for their shared invocation to start.

| table | key | row |
| --- | --- | --- |
| ``gathering`` | group | ``OpenGroup``, until its invocation starts |
| ``gathered`` | id of a batch, u32 number | ``CoalescedInput``, until the batch starts |
| ``joined`` | id of a call | id and first LSN of the invocation that it joined |
| | digest of a unique key | id of the latest invocation with the key, if it used ``replace`` |

The shared invocation has the id of the first call, and is scheduled until it starts. Before apply
version 7, rows of ``joined`` have no LSN.
"""

import msgspec

from perdure.core.ids import InvocationId
from perdure.core.labels import Labels
from perdure.engine.tables.invocations import CallerSink


class CoalescingOptions(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Determines how a call shares an invocation with the other calls in its group.

    Attributes:
        group: A digest of the handler and of the value that the calls have in common.
        quiet_ms: The invocation starts after this long without another call. 0 for batches.
        wait_ms: The maximum time between the first call and the start of the invocation.
        count: The number of calls that fill a batch, which receives all their inputs. If it is 0,
            the invocation receives only the last input.
        notified: The calling handler, which is sent the id of the shared invocation.
        repeatable_ms: The minimum time to remember the call, because its command may arrive again.
        takes_lists: Each input is an array, and the batch receives their concatenation.
        on_conflict: An ``OnConflict`` if the group is a unique key (``unique.py``), otherwise 0.
    """

    group: bytes
    quiet_ms: int
    wait_ms: int
    count: int
    notified: CallerSink | None = None
    repeatable_ms: int = 0
    takes_lists: bool = False
    on_conflict: int = 0


class CoalescingRow(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True, tag="gathering"):
    """The cluster rule that overrides a handler's debouncing or batching settings.

    It is keyed by ``Service/handler``. The state machine never reads it, and stores it only so that
    snapshots include it. Most fields have the same meaning as in ``CoalescingOptions``.
    """

    # A template whose value determines a call's group.
    by: str = ""
    quiet_ms: int = 0
    # 0 disables coalescing.
    wait_ms: int = 0
    count: int = 0
    takes_lists: bool = False
    modified_at_ms: int = 0

    @property
    def is_off(self) -> bool:
        """True if this rule turns off debouncing and batching, whatever the handler declares."""
        return not self.wait_ms


class CoalescedInput(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The JSON input of one call in a batch."""

    value: bytes
    # The suffix of the call's row in ``attachers``. Empty in rows written by older releases.
    call: bytes = b""
    # The call's labels and the calling handler's target, which identify the input's owner for
    # erasure. Both are empty before apply version 7.
    labels: Labels = ()
    sender: str = ""


class OpenGroup(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A group of debounced or batched calls whose shared invocation hasn't started yet.

    Attributes:
        bytes: The total size of the inputs in a batch.
        next_number: The sequence number for the next input. It exceeds ``count`` if calls have been
            withdrawn from the batch.
    """

    invocation: InvocationId
    first_at_ms: int
    count: int = 0
    bytes: int = 0
    next_number: int = 0
