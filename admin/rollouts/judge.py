"""Feeds the nodes' reports into the ledger, and keeps the ledger in the cluster metadata."""

import asyncio
from collections import defaultdict
from collections.abc import Sequence

import msgspec

from perdure.admin.rollouts.findings import Rollouts
from perdure.admin.rollouts.ledger import Ledger
from perdure.admin.rollouts.mixed_programs import MixedProgram, find_mixed_programs
from perdure.admin.rollouts.rates import Tally
from perdure.admin.rollouts.reports import CallReader, NodeCalls
from perdure.admin.rollouts.versions import group_versions
from perdure.cluster.metadata.compressed_values import CompressedRegisters
from perdure.cluster.metadata.register_store import Conflict, MetadataStore, Versioned
from perdure.core.structured_logging import logger
from perdure.node.registry.model import Registry
from perdure.node.snapshots.formats.saved_registers import ROLLOUTS_KEY

log = logger("admin")

# A change that affects no verdict is stored after this long.
_SAVE_MS = 600_000
_CALLS_SIGNIFICANT_MAX = 128


class Judge:
    """The cluster's verdicts on new versions. Only the leader of partition 0 has any."""

    def __init__(self, metadata: MetadataStore) -> None:
        self._metadata = CompressedRegisters(metadata)
        # Held for a whole round, so that a node's reports are read in order.
        self.lock = asyncio.Lock()
        self.resign()

    def resign(self) -> None:
        """Forgets everything, because another node is the judge."""
        self.verdicts = Rollouts([], is_complete=False)
        self.mixed: tuple[MixedProgram, ...] = ()
        self._reader: CallReader | None = None
        self._ledger = Ledger()
        self._version: int | None = None
        self._saved_outline: list[object] = []
        self._has_unsaved_calls = False

    async def load(self) -> None:
        """Continues from the stored ledger, unless this node is already the judge.

        Raises:
            MetadataUnavailable: The metadata can't be read now.
        """
        if self._reader is None:
            if (stored := await self._metadata.get(ROLLOUTS_KEY)) is not None:
                self._ledger = msgspec.msgpack.decode(stored.value, type=Ledger)
                self._version, self._saved_outline = stored.version, _outline(self._ledger)
            self._reader = CallReader(self._ledger.saved_at_ms)

    def update(
        self, registry: Registry, reports: Sequence[NodeCalls], now_ms: int, *, is_complete: bool
    ) -> None:
        """Adds the nodes' new calls, and refreshes ``verdicts`` and ``mixed``."""
        assert self._reader is not None, "the ledger has been loaded"
        versions, ledger = group_versions(registry), self._ledger
        keys = {each.id: key for key, version in versions.items() for each in version.deployments}
        routed = {keys[id] for report in reports for id in report.routed if id in keys}
        serving = {keys[id] for report in reports for id in report.serving if id in keys}
        calls = defaultdict[str, defaultdict[str, Tally]](lambda: defaultdict(Tally))
        for each in self._reader.read(reports):
            if each.deployment in keys:
                calls[keys[each.deployment]][each.handler] += each.total
        self.mixed = find_mixed_programs(versions.values(), reports)
        ledger.follow(versions, routed, now_ms)
        # The version in use goes last, because the others' calls are its baseline.
        for key in sorted(calls, key=lambda key: (key in routed, versions[key].is_preferred)):
            ledger.add(versions, key, calls[key], now_ms)
        self._has_unsaved_calls |= bool(calls)
        former, self.verdicts = (
            self.verdicts,
            Rollouts(ledger.judge(versions, serving), is_complete),
        )
        _log_changes(former, self.verdicts)

    async def save(self, now_ms: int, *, is_final: bool = False) -> None:
        """Stores the ledger if it has changed enough, or at all if ``is_final`` is true.

        Raises:
            PerdureError: The metadata can't be written now.
        """
        ledger, outline = self._ledger, _outline(self._ledger)
        is_due = is_final or now_ms >= ledger.saved_at_ms + _SAVE_MS
        if outline == self._saved_outline and not (is_due and self._has_unsaved_calls):
            return
        value = msgspec.msgpack.encode(Ledger(ledger.records, now_ms))
        outcome = await self._metadata.cas(ROLLOUTS_KEY, self._version, value)
        if isinstance(outcome, Versioned):
            self._version, self._saved_outline = outcome.version, outline
            ledger.saved_at_ms, self._has_unsaved_calls = now_ms, False
        elif isinstance(outcome, Conflict):  # after an unconfirmed write, or a former judge's
            stored = await self._metadata.get(ROLLOUTS_KEY)
            self._version = stored.version if stored is not None else None


def _outline(ledger: Ledger) -> list[object]:
    """Returns a value that changes with the versions, the verdicts, and the size of a baseline."""
    return [
        (
            (record.key, record.since_ms, record.is_in_use, record.was_withdrawn),
            [
                (name, e.is_failing, min(e.baseline.calls, _CALLS_SIGNIFICANT_MAX).bit_length())
                for name, e in record.handlers.items()
            ],
        )
        for record in ledger.records
    ]


def _log_changes(former: Rollouts, current: Rollouts) -> None:
    before, after = (
        {(each.program, each.version) for each in verdicts.rollouts if each.failing}
        for verdicts in (former, current)
    )
    for program, version in sorted(after - before):
        log.warning("version.failing", program=program, version=version)
    for program, version in sorted(before - after):
        log.info("version.failing.cleared", program=program, version=version)
