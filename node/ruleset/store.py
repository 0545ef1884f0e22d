"""The present rules on this node: reads and changes its register, and notifies listeners."""

import asyncio
from collections.abc import Callable, Coroutine

import msgspec

from perdure.cluster.metadata.compressed_values import CompressedRegisters, decompress
from perdure.cluster.metadata.register_edits import edit_register
from perdure.cluster.metadata.register_store import MetadataStore
from perdure.cluster.metadata.watched_register import WatchedRegister
from perdure.core.entropy import Entropy
from perdure.core.errors import MetadataConflict, MetadataUnavailable
from perdure.core.limits import REGISTER_RETRY_MS
from perdure.core.structured_logging import logger
from perdure.engine.tables.ruleset import RuleRow
from perdure.node.ruleset.register import KEY, SIGNING_KEY_BITS, Ruleset, with_rows

log = logger("book")


StartTask = Callable[[str, Coroutine[None, None, None]], object]
"""Runs a named task in the background."""


class RuleStore(WatchedRegister[Ruleset]):
    """The rules as this node knows them."""

    def __init__(self, metadata: MetadataStore, start_task: StartTask) -> None:
        super().__init__(metadata, KEY)
        self._start_task = start_task
        self._registers = CompressedRegisters(metadata)
        # Completes each edit with the limits that code declares.
        self.add_defaults: Callable[[Ruleset], Ruleset] = lambda ruleset: ruleset
        self.ruleset = Ruleset()

    async def open(self, entropy: Entropy) -> None:
        """Reads the rules, and creates their register if the cluster has none yet.

        Raises:
            MetadataConflict, MetadataUnavailable: try again.
        """
        await self.load()
        if self._version is not None:
            return
        key = entropy.bits(SIGNING_KEY_BITS).to_bytes(SIGNING_KEY_BITS // 8)
        await self._edit(lambda known: Ruleset(signing_key=key) if known is None else None)

    async def change(self, edit: Callable[[Ruleset], Ruleset]) -> Ruleset:
        """Applies an edit, and returns when all living nodes know the result.

        Their leaders have then appended it to the logs, so it counts for all later records. An edit
        that changes nothing isn't stored. The store sets the version.

        Raises:
            MetadataConflict, MetadataUnavailable: the register can't be written now.
            PerdureError: any error of ``edit``; the rules are then unchanged.
        """

        def change(known: Ruleset | None) -> Ruleset | None:
            known = known or Ruleset()
            updated = self.add_defaults(edit(known))
            if updated == known:
                return None
            return msgspec.structs.replace(updated, version=known.version + 1)

        return await self._edit(change)

    def report_newer(self, version: int, rows: dict[str, RuleRow]) -> None:
        """Reports that a partition has adopted a later version than these.

        Either this node hasn't read the register yet, or the register is older than the tables:
        the metadata was restored from an older copy, or the cluster from snapshots. Then the copy
        of the partition replaces it.
        """
        self._start_task("book.restore", self._restore(version, rows))

    async def _restore(self, version: int, rows: dict[str, RuleRow]) -> None:
        def change(known: Ruleset | None) -> Ruleset | None:
            known = known or Ruleset()
            return with_rows(known, version, rows) if known.version < version else None

        while self.ruleset.version < version:
            try:
                await self.load()
                await self._edit(change)
            except (MetadataConflict, MetadataUnavailable) as failure:
                self._report_stale(failure)
                await asyncio.sleep(REGISTER_RETRY_MS / 1000)

    async def _edit(self, change: Callable[[Ruleset | None], Ruleset | None]) -> Ruleset:
        edited = await edit_register(self._registers, KEY, Ruleset, change)
        if edited is None:  # the edit left a missing register as it is
            return self.ruleset
        self._update(edited.register.version, edited.value)
        if edited.is_changed:
            await self.announce()
        return edited.value

    def _decode(self, encoded: bytes) -> Ruleset:
        return msgspec.msgpack.decode(decompress(encoded), type=Ruleset)

    def _apply(self, value: Ruleset) -> None:
        self.ruleset = value

    def _report_stale(self, failure: Exception) -> None:
        log.warning("book.stale", reason=failure)
