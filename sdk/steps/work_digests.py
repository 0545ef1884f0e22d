"""Tells repeated work from different work that has the same position in an invocation.

After a restore, an invocation keeps its ID and seed, but may receive other signals and results than
before. Its steps must then not be mistaken for the ones that it ran the first time. Both digests
are recorded in the journal, so a retry uses the same one even if the code has changed.
"""

import inspect
from collections.abc import Callable
from hashlib import sha256
from typing import Any

import msgspec

from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.serialization.copies import is_copied
from perdure.sdk.serialization.records import field_names

_DIGEST_BYTES = 8


def digest_history(attempt: HandlerAttempt) -> bytes:
    """Identifies a step by the values that its handler has received.

    A step can start before its command is stored, so this uses only values that every retry will
    see again. Any other value is represented by the run's start time, which a restore changes.
    The step's name is left out, because a deploy may change it before the retry.
    """
    doubt = attempt.start.derived_at_ms if attempt.volatile_digest else 0
    return _digest(attempt.history, attempt.cancellation.is_delivered, doubt)


def digest_transaction(
    attempt: HandlerAttempt, name: str, function: Callable[..., Any], arguments: object
) -> bytes:
    """Identifies a ``once`` step by its arguments and the signals that its handler has received.

    If the step can see more than plain data, everything that the handler has received counts.
    """
    original = inspect.unwrap(function)
    is_plain = inspect.isfunction(original) and not inspect.ismethod(function)
    described = _encode(arguments) if is_plain and not original.__closure__ else None
    if described is None:
        described = _digest(digest_history(attempt), attempt.volatile_digest)
    return _digest(name, attempt.signals_digest, described)


def _encode(arguments: object) -> bytes | None:
    """Serializes arguments in full. Returns None if they aren't plain data."""
    try:
        return msgspec.msgpack.encode(arguments, enc_hook=_list_fields, order="deterministic")
    except Exception:  # bulkhead: steps accept any object, and reading it can raise anything
        return None


def _list_fields(record: object) -> list[object]:
    kind: Any = type(record)
    names = field_names(kind)
    if names is None or not is_copied(kind):
        raise TypeError("not plain data")
    return [getattr(record, name) for name in names]


def _digest(*parts: object) -> bytes:
    return sha256(msgspec.msgpack.encode(parts)).digest()[:_DIGEST_BYTES]
