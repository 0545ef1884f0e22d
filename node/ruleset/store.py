"""Reads, updates and watches the cluster rules in the metadata store.

A partition's state machine must not read the rules from here: its replicas would see a change at
different points in the log, and diverge. Instead, each leader listens to this store and appends the
changes to its partition's log.
"""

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
    """This node's copy of the cluster rules."""

    def __init__(self, metadata: MetadataStore, start_task: StartTask) -> None:
        super().__init__(metadata, KEY)
        self._start_task = start_task
        self._registers = CompressedRegisters(metadata)
        # Applied after every edit, to add the limits that are declared in code.
        self.add_defaults: Callable[[Ruleset], Ruleset] = lambda ruleset: ruleset
        # Also applied after every edit, so that no password reaches a partition in plain text.
        self.seal_secrets: Callable[[Ruleset], Ruleset] = lambda ruleset: ruleset
        self.ruleset = Ruleset()

    async def open(self, entropy: Entropy) -> None:
        """Loads the rules, creating the register if it doesn't exist yet.

        Raises:
            MetadataConflict, MetadataUnavailable: The operation failed and can be retried.
        """
        await self.load()
        if self._version is not None:
            return
        key = entropy.bits(SIGNING_KEY_BITS).to_bytes(SIGNING_KEY_BITS // 8)
        await self._edit(lambda known: Ruleset(signing_key=key) if known is None else None)

    async def change(self, edit: Callable[[Ruleset], Ruleset]) -> Ruleset:
        """Updates the cluster rules with ``edit``, and returns the result.

        Nothing is written if the rules are unchanged. Otherwise, this stores a new version and
        waits, up to a timeout, for the other live nodes to load it. Loading makes each leader
        append the change to its log, so the new rules govern all later records.

        Raises:
            MetadataConflict, MetadataUnavailable: The register can't be written.
            PerdureError: ``edit`` failed. The rules are unchanged.
        """

        def change(known: Ruleset | None) -> Ruleset | None:
            known = known or Ruleset()
            updated = self.seal_secrets(self.add_defaults(edit(known)))
            if updated == known:
                return None
            return msgspec.structs.replace(updated, version=known.version + 1)

        return await self._edit(change)

    def report_newer(self, version: int, rows: dict[str, RuleRow]) -> None:
        """Starts a background task to catch up with a partition that has newer rules.

        Reloading the rules from the metadata store is usually enough. However, the stored rules can
        be outdated too, after the metadata or the cluster is restored from a backup. The task then
        overwrites them with the partition's ``rows``.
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
        if edited is None:  # the register doesn't exist, and the edit didn't create it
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
