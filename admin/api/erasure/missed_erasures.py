"""Hands an erasure to the nodes that missed it, through a metadata register.

Storing the erased values would defeat the erasure, so the register holds salted digests of them.
That is enough to recognize a value in an audit line. The digests are deleted as soon as no node
needs them, because they would also confirm a guess.
"""

import asyncio
from collections.abc import Awaitable, Callable, Container, Iterable, Mapping
from contextlib import suppress
from hashlib import blake2b

import msgspec
from msgspec.structs import replace

from perdure.access.audit import MISSED_ERASURES_KEY
from perdure.cluster.metadata.register_edits import edit_register
from perdure.cluster.metadata.register_store import MetadataStore
from perdure.core.entropy import Entropy
from perdure.core.errors import MetadataUnavailable, PerdureError
from perdure.core.limits import REGISTER_REFRESH_MS, SCRUB_DELAY_MS
from perdure.core.structured_logging import logger

log = logger("admin")

# Notifications can be lost, so nodes also poll, though rarely: most catch up at startup.
MISSED_ERASURES_POLL_MS = 60_000

_DIGEST_BYTES = 8  # so that the register has room for about 100,000 values
_SALT_BYTES = 16


class MissedErasures(msgspec.Struct, frozen=True, kw_only=True):
    """The union of the erasures that ``nodes`` have missed. Use ``in`` to test for a value."""

    nodes: frozenset[int] = frozenset()
    salt: bytes = b""
    digests: frozenset[bytes] = frozenset()
    # The scrub to schedule, as in ``Redaction``.
    lsns: dict[str, int] = {}
    delay_ms: int = SCRUB_DELAY_MS

    def __contains__(self, value: object) -> bool:
        return isinstance(value, str) and _digest(value, self.salt) in self.digests


async def record_missed(
    metadata: MetadataStore,
    entropy: Entropy,
    nodes: Iterable[int],
    values: frozenset[str],
    lsns: Mapping[str, int],
    delay_ms: int,
) -> None:
    """Stores an erasure for ``nodes`` to apply as soon as they can.

    Raises:
        MetadataConflict, MetadataUnavailable, MetadataTooLarge: It couldn't be stored.
    """
    waiting = frozenset(nodes)

    def add(known: MissedErasures | None) -> MissedErasures:
        known = known or MissedErasures()
        salt = known.salt or entropy.bits(8 * _SALT_BYTES).to_bytes(_SALT_BYTES)
        later = {each: lsn for each, lsn in lsns.items() if lsn > known.lsns.get(each, 0)}
        return MissedErasures(
            nodes=known.nodes | waiting,
            salt=salt,
            digests=known.digests | {_digest(value, salt) for value in values},
            lsns=known.lsns | later,
            delay_ms=min(known.delay_ms, delay_ms) if lsns else known.delay_ms,
        )

    await edit_register(metadata, MISSED_ERASURES_KEY, MissedErasures, add)


async def read_waiting_nodes(metadata: MetadataStore) -> frozenset[int]:
    """Returns the nodes that have yet to apply an erasure.

    Raises:
        MetadataUnavailable: The register can't be read now.
    """
    return (await _read(metadata)).nodes


class ErasureCatchUp:
    """Applies the erasures that ``node`` has missed, for as long as ``follow`` runs.

    ``removed`` returns the nodes that have left the cluster, and so will never catch up.
    """

    def __init__(
        self,
        metadata: MetadataStore,
        node: int,
        removed: Callable[[], Iterable[int]],
        redact: Callable[[Container[str], Mapping[str, int], int], Awaitable[object]],
    ) -> None:
        self._metadata = metadata
        self._node = node
        self._removed = removed
        self._redact = redact
        self._reported = ""

    async def follow(self) -> None:
        """Catches up now, after each change of the register and at intervals, until cancelled."""
        notified = asyncio.Event()
        unwatch = self._metadata.watch(MISSED_ERASURES_KEY, lambda _: notified.set())
        try:
            while True:
                notified.clear()
                try:
                    await self.catch_up()
                    pause_ms, self._reported = MISSED_ERASURES_POLL_MS, ""
                except PerdureError as failure:
                    pause_ms = REGISTER_REFRESH_MS
                    self._report(failure)
                with suppress(TimeoutError):
                    async with asyncio.timeout(pause_ms / 1000):
                        await notified.wait()
        finally:
            unwatch()

    async def catch_up(self) -> None:
        """Applies the missed erasures, and then takes this node off the register."""
        missed = await _read(self._metadata)
        if self._node in missed.nodes:
            await self._redact(missed, missed.lsns, missed.delay_ms)
        waiting = missed.nodes - {self._node, *self._removed()}
        if waiting != missed.nodes:
            rest = replace(missed, nodes=waiting) if waiting else MissedErasures()
            # If the register has changed in the meantime, the next round starts over.
            await edit_register(
                self._metadata,
                MISSED_ERASURES_KEY,
                MissedErasures,
                lambda known: rest if known == missed else None,
            )

    def _report(self, failure: PerdureError) -> None:
        # An outage of the metadata is reported elsewhere, and there may be nothing to redact.
        if not isinstance(failure, MetadataUnavailable) and str(failure) != self._reported:
            self._reported = str(failure)
            log.warning("erasure.scrub.failed", place="audit log", reason=failure)


async def _read(metadata: MetadataStore) -> MissedErasures:
    if (stored := await metadata.get(MISSED_ERASURES_KEY)) is None:
        return MissedErasures()
    return msgspec.msgpack.decode(stored.value, type=MissedErasures)


def _digest(value: str, salt: bytes) -> bytes:
    return blake2b(value.encode(), digest_size=_DIGEST_BYTES, salt=salt).digest()
