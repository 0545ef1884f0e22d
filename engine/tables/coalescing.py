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
    """Settings of a handler that gathers calls: a row of the rules, by ``Service/handler``.

    ``by``: a template, which separates groups. For the other fields see ``CoalescingOptions``.
    Calls aren't coalesced if ``wait_ms`` is 0. ``apply`` doesn't read this row: it is stored so
    that snapshots include it.
    """

    by: str = ""
    quiet_ms: int = 0
    wait_ms: int = 0
    count: int = 0
    takes_lists: bool = False
    modified_at_ms: int = 0

    @property
    def is_off(self) -> bool:
        """True if calls don't gather, whatever the code declares."""
        return not self.wait_ms


class CoalescedInput(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The input of a call in a batch, in JSON.

    ``call``: suffix of its row in ``attachers``. Rows that were stored before callers could leave
    have none. ``labels`` and ``sender``, the target of the calling handler, tell an erasure whose
    input this is. Both are empty before apply version 7.
    """

    value: bytes
    call: bytes = b""
    labels: Labels = ()
    sender: str = ""


class OpenGroup(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A group of calls whose shared invocation hasn't started yet.

    Attributes:
        bytes: The total size of the inputs in a batch.
        next_number: The number of the next input. It exceeds ``count`` if callers have left.
    """

    invocation: InvocationId
    first_at_ms: int
    count: int = 0
    bytes: int = 0
    next_number: int = 0
