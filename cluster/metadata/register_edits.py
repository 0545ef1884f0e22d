"""Read-modify-write updates of typed registers, handling conflicts and unknown outcomes."""

import asyncio
from collections.abc import Callable
from typing import Generic, TypeVar

import msgspec

from perdure.cluster.metadata.register_store import Conflict, MetadataStore, Versioned
from perdure.cluster.metadata.unknown_fields import encode_change
from perdure.core.errors import MetadataConflict, MetadataUnavailable
from perdure.core.limits import METADATA_PAUSE_MS, REGISTER_EDIT_ROUNDS_MAX

T = TypeVar("T")


class Edited(msgspec.Struct, Generic[T], frozen=True):
    """The result of an edit: the register, its decoded value, and whether it was changed."""

    register: Versioned
    value: T
    is_changed: bool


async def edit_register(
    store: MetadataStore,
    key: str,
    kind: type[T],
    change: Callable[[T | None], T | None],
    known: Versioned | None = None,
) -> Edited[T] | None:
    """Updates a register by compare-and-set, retrying after a conflict or an unknown outcome.

    Returns the resulting register, or None if it still doesn't exist.

    Args:
        change: Receives the current value (None if there is none) and returns the new one, or None
            to leave it unchanged. It may be called several times, and after an unknown outcome it
            may receive a value that already includes its change.
        known: A recently read copy of the register, which saves the initial read.

    Raises:
        MetadataConflict: The attempts ran out, and the last one conflicted with another writer.
        MetadataUnavailable: The store is unreachable. The change may have taken effect.
    """
    register, is_uncertain = known or await store.get(key), False
    for _ in range(REGISTER_EDIT_ROUNDS_MAX):
        before = msgspec.msgpack.decode(register.value, type=kind) if register is not None else None
        edited = change(before)
        if edited is None:
            if register is None or before is None:
                return None
            return Edited(register, before, False)
        value = encode_change(register.value if register is not None else None, before, edited)
        version = register.version if register is not None else None
        outcome = await store.cas(key, version, value)
        if isinstance(outcome, Versioned):
            return Edited(outcome, edited, True)
        is_uncertain = not isinstance(outcome, Conflict)
        if is_uncertain:
            await asyncio.sleep(METADATA_PAUSE_MS / 1000)
        register = await store.get(key)
        # The expected version has our bytes: either our write succeeded, or an equal one did.
        if register is not None and register == Versioned((version or 0) + 1, value):
            return Edited(register, edited, True)
    if is_uncertain:
        raise MetadataUnavailable(f"the write to metadata key {key} was not confirmed: try again")
    raise MetadataConflict(f"metadata key {key} kept changing while this node wrote it: try again")
