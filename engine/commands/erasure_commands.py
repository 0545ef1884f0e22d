"""Commands that erase a person's data."""

import msgspec

from perdure.core.ids import InvocationId


class Erase(msgspec.Struct, frozen=True, array_like=True, tag=61, gc=False):
    """Kills and deletes an invocation if it matches ``selector`` or was caused by ``parent``.

    See ``is_joined`` and ``object`` for the exceptions.
    """

    id: InvocationId
    # A hash of a label or an object, so that the erased value doesn't appear in the log.
    selector: bytes
    # The label's name, or empty if the selector refers to an object.
    label: str
    parent: InvocationId | None = None
    # True if other calls may share the invocation, which is then erased only with its last call.
    is_joined: bool = False
    # Additionally selects this object's invocations. Their descendants are still spared if they
    # have a different value for the label.
    object: bytes = b""


class EraseState(msgspec.Struct, frozen=True, array_like=True, tag=62, gc=False):
    """Deletes all state and promises stored for one virtual object or workflow key.

    If the key belongs to a scope, ``service`` contains the scope as well as the service name.
    """

    service: str
    key: str


class ScheduleScrub(msgspec.Struct, frozen=True, array_like=True, tag=63, gc=False):
    """Asks all nodes to remove deleted rows from their files within ``delay_ms``.

    If ``delay_ms`` is None, the command only adds a record to the log, which makes an idle
    partition eligible for another snapshot.
    """

    delay_ms: int | None


class ErasePool(msgspec.Struct, frozen=True, array_like=True, tag=64, gc=False):
    """Erases an idle pool's stored state, which resets its rate limiter and lifts any hold.

    Does nothing if invocations are running or waiting in the pool.
    """

    pool: str


ErasureCommand = Erase | EraseState | ErasePool | ScheduleScrub
