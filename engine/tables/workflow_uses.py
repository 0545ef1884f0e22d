"""Tracks the successive workflows that are started with the same reusable key.

Each of them is called a *use* of the key. Workflows that run once per key have no rows here.

| table | key | row |
| --- | --- | --- |
| ``workflow_uses`` | id derived from a workflow's key, ``k`` | the key's latest ``Use`` |
| | the same id, ``p`` | the ``Use`` of a start that a shared pool may still reject |
| | id of a workflow or of a call to its shared handler | the ``Use`` that it belongs to |
"""

from enum import IntEnum

import msgspec

from perdure.core.ids import InvocationId
from perdure.engine.tables.invocations import HandlerKind


class ReusableKind(IntEnum):
    """The kinds of call to a reusable workflow.

    These values take the place of a ``HandlerKind`` in the call, and are converted to one when the
    call is accepted.
    """

    START = 5
    QUERY = 6
    """A request-response call to a shared handler, which may be just a read."""
    MESSAGE = 7
    """A one-way call to a shared handler."""


class Use(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Identifies one workflow among those that have been started with the same reusable key.

    All runs of that workflow share the same ``Use``.
    """

    id: InvocationId
    # The LSN of the first run. It is needed because an idempotency key can yield the same id again.
    lsn: int


def handler_kind(kind: int) -> int:
    """Returns the ``HandlerKind`` for a call.

    Calls to reusable workflows carry a ``ReusableKind``, which is mapped to the equivalent kind of
    workflow handler. Any other value is returned unchanged.
    """
    if kind < ReusableKind.START:
        return kind
    return HandlerKind.WORKFLOW_RUN if kind == ReusableKind.START else HandlerKind.WORKFLOW_SHARED


def latest_key(key_id: InvocationId) -> bytes:
    """Returns the key of the row that identifies the latest workflow to use a reusable key."""
    return key_id + b"k"


def pending_key(key_id: InvocationId) -> bytes:
    """Returns the key of the row that holds a new workflow's reservation of a reusable key.

    A shared pool may reject the call that starts the workflow, so the reusable key is only reserved
    until that call has been accepted.
    """
    return key_id + b"p"
