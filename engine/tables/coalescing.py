"""Debounced and batched calls that are waiting for their shared invocation to start.

| table | key | row |
| --- | --- | --- |
| ``gathering`` | group | ``OpenGroup``, until the shared invocation starts |
| ``gathered`` | id of a batch, u32 number | ``CoalescedInput``, until the batch starts |
| ``joined`` | id of a call | id and first LSN of the shared invocation |
| | id that a tenant's call expected | id of the invocation with its idempotency key, and ``=`` |
| | digest of a unique key | id of the key's latest invocation (``replace`` policy only) |
| | digest of a debounced group | id of the group's latest invocation |

A *group* is a set of calls that will share an invocation. The invocation takes the first call's id,
and waits in the scheduled status. Before apply version 7, rows in the ``joined`` table have no LSN.
"""

import msgspec

from perdure.core.ids import InvocationId
from perdure.core.labels import Labels
from perdure.engine.tables.invocations import CallerSink


class CoalescingOptions(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The settings for combining a group of calls into one invocation.

    Attributes:
        group: The group's id, a digest of the handler and the value that the calls share.
        quiet_ms: How long to wait for another call before starting. Always 0 for a batch.
        wait_ms: The maximum delay between the first call and the start of the invocation.
        count: The number of calls in a full batch, or 0 for debouncing. A batch receives every
            call's input, whereas debouncing keeps only the last.
        notified: Where to send the shared invocation's id, if the caller is a handler.
        repeatable_ms: The minimum time to remember the call, in case a duplicate arrives.
        takes_lists: Whether the inputs are arrays to be concatenated into one batch.
        on_conflict: The ``OnConflict`` policy if the group is a unique key (see ``unique.py``),
            otherwise 0.
        is_compensation: Whether the call is a saga's compensation.
        prevents_overlap: Whether a debounced run waits for the group's previous run to finish.
    """

    group: bytes
    quiet_ms: int
    wait_ms: int
    count: int
    notified: CallerSink | None = None
    repeatable_ms: int = 0
    takes_lists: bool = False
    on_conflict: int = 0
    is_compensation: bool = False
    prevents_overlap: bool = False


class CoalescingRow(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True, tag="gathering"):
    """A cluster rule that overrides a handler's debouncing or batching settings.

    The rule is keyed by ``Service/handler``. The state machine never reads these rules, and stores
    them only for inclusion in snapshots. Most fields have the same meaning as in
    ``CoalescingOptions``.
    """

    # A template whose value determines a call's group.
    by: str = ""
    quiet_ms: int = 0
    # 0 disables coalescing.
    wait_ms: int = 0
    count: int = 0
    takes_lists: bool = False
    modified_at_ms: int = 0
    prevents_overlap: bool = False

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
