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
    """Converts a call's kind, which may be a ``ReusableKind``, to a ``HandlerKind``."""
    if kind < ReusableKind.START:
        return kind
    return HandlerKind.WORKFLOW_RUN if kind == ReusableKind.START else HandlerKind.WORKFLOW_SHARED


def latest_key(key_id: InvocationId) -> bytes:
    """Returns the row key under which a workflow key's latest ``Use`` is stored."""
    return key_id + b"k"


def pending_key(key_id: InvocationId) -> bytes:
    """Returns the key of the row that reserves a workflow key for a new workflow.

    The reservation lasts until no shared pool can reject the call that started the workflow.
    """
    return key_id + b"p"
