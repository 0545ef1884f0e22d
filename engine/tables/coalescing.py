"""Calls that gather until one run takes them.

| table | key | row |
| --- | --- | --- |
| ``gathering`` | group | ``OpenGroup``, until its run starts |
| ``gathered`` | id of the run, u32 number | ``CoalescedInput``, until the run of a batch starts |
| ``joined`` | id of a call | id of the invocation that it joined, and that one's first LSN |
| | digest of a unique key | id of the latest invocation with the key, if it used ``replace`` |

The run is a scheduled invocation with the id of the first call. Before apply version 7, rows of
``joined`` have no LSN.
"""

import msgspec

from perdure.core.ids import InvocationId
from perdure.core.labels import Labels
from perdure.engine.tables.invocations import CallerSink


class CoalescingOptions(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Settings with which a call gathers with the others of its group.

    - ``group``: a digest of the handler and of what calls have in common.
    - ``quiet_ms``: the run starts if no other call comes for so long. 0 for batches.
    - ``wait_ms``: the run starts at most so long after the first call.
    - ``count``: the run starts with so many calls, and gets the inputs of all. 0: it gets the last.
    - ``notified``: the handler that made the call, and learns the id of the run.
    - ``repeatable_ms``: the command may arrive again, so it is remembered for at least this long.
    - ``takes_lists``: each input is an array, and the run gets their elements in one.
    - ``on_conflict``: an ``OnConflict`` if the group is a unique key (``unique.py``), else 0.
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
    """A group whose run hasn't started.

    ``bytes``: size of the inputs in a batch. ``next_number``: of the next input. It is larger than
    ``count`` if callers have left.
    """

    run: InvocationId
    first_at_ms: int
    count: int = 0
    bytes: int = 0
    next_number: int = 0
