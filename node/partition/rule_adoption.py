"""Keeps a partition's copy of the cluster rules up to date while this node is its leader.

Within a term, records are applied in the order they were appended. Each change can therefore be a
diff against the previous proposal, even if that proposal hasn't been applied yet. Any command
appended afterwards sees the new rules.
"""

from collections.abc import Callable
from typing import Protocol

from perdure.core.errors import PerdureError
from perdure.core.timer import Timer
from perdure.engine.commands.commands import AdoptRules
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.ruleset import VERSION_KEY, RuleRow
from perdure.node.ruleset.register import Ruleset

# Retry delay after the log rejects a rule change.
RULE_SET_RETRY_MS = 500


class RuleSource(Protocol):
    """This node's view of the cluster rules. See node/ruleset/store.py."""

    @property
    def ruleset(self) -> Ruleset: ...

    async def change(self, edit: Callable[[Ruleset], Ruleset]) -> Ruleset:
        """Updates the cluster rules with ``edit``, and returns the result."""
        ...

    def report_newer(self, version: int, rows: dict[str, RuleRow]) -> None:
        """Reports that a partition has a newer version of the rules than this node."""
        ...


class RuleAdoption:
    """Copies rule changes into a partition by proposing ``AdoptRules`` commands.

    An instance lasts for one leadership term. ``source`` returns this node's view of the cluster
    rules, or None if no view is available.
    """

    def __init__(
        self,
        store: PartitionStore,
        source: Callable[[], RuleSource | None],
        propose: Callable[[AdoptRules], None],
    ) -> None:
        self._store = store
        self._source = source
        self._propose = propose
        self._is_started = False
        self._proposed: tuple[int, dict[str, RuleRow]] | None = None
        self._timer = Timer()

    @property
    def is_pending(self) -> bool:
        """True while a change has been proposed, but not applied."""
        return self._proposed is not None and self._proposed[0] > self._store.ruleset.version

    def start(self) -> None:
        """Starts tracking the rules at the beginning of a term."""
        self._is_started = True
        self.update()

    def stop(self) -> None:
        self._is_started = False
        self._timer.cancel()

    def update(self) -> None:
        """Proposes any rule changes made since the last proposal, retrying later on failure.

        If the partition's rules are newer than this node's, calls ``report_newer`` instead.
        """
        self._timer.cancel()
        source, adopted = self._source(), self._store.ruleset
        if not self._is_started or source is None:
            return
        version, known = self._proposed or (adopted.version, adopted.rows)
        ruleset = source.ruleset
        if ruleset.version <= version:
            if ruleset.version < version:
                source.report_newer(version, known)
            return
        rows = ruleset.rows
        put = tuple((key, row) for key, row in rows.items() if known.get(key) != row)
        removed = tuple(key for key in known if key not in rows and key != VERSION_KEY)
        try:
            self._propose(AdoptRules(ruleset.version, put, removed))
        except PerdureError:  # The log is rejecting records, or a node runs an older release.
            self._timer.start(RULE_SET_RETRY_MS / 1000, self.update)
            return
        self._proposed = ruleset.version, rows
