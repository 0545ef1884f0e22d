"""A partition's copy of the cluster's rules (the ``book`` table).

The rules are cached in memory because there are few of them and every invocation consults them.
"""

from perdure.engine.tables.ruleset import (
    VERSION_KEY,
    Connection,
    Hook,
    Membership,
    Rule,
    RuleRow,
    RulesVersion,
    ServicePause,
    Subscription,
    connections_in,
    find_pause,
    hooks_in,
    memberships_in,
    pauses_in,
    ranks_in,
    rules_in,
    subscriptions_in,
)
from perdure.engine.tables.table_rows import Layers, Rows, TableId

_ROWS_MAX = 1 << 20  # More rows than fit in a register.


class RuleTable:
    """A write-through cache of the cluster rules, as of the last ``AdoptRules`` command.

    All dictionaries are built in key order, so that every replica iterates over them identically.
    """

    def __init__(self, store: Layers) -> None:
        self._rows: Rows[RuleRow] = Rows(store, TableId.BOOK, RuleRow)
        self.load()

    def load(self) -> None:
        """Loads all rules into the cache. Call this after opening or replacing the tables."""
        self.clear()
        rows = {key.decode(): row for key, row in self._rows.scan(b"", _ROWS_MAX)}
        self._replace(rows, list(rows.values()))

    def clear(self) -> None:
        """Clears the cache without changing the stored rules."""
        self.rows: dict[str, RuleRow] = {}
        # 0 if the partition hasn't adopted any rules.
        self.version = 0
        # Keyed by pattern.
        self.rules: dict[str, Rule] = {}
        # The lookup cache for ``engine/pools/rules.py``.
        self.found_rules: dict[bytes, tuple[str, Rule] | None] = {}
        # Keyed by the first segment of a shared pool's name.
        self.ranks: dict[str, int] = {}
        # Keyed by address.
        self.connections: dict[str, Connection] = {}
        # Keyed by id.
        self.subscriptions: dict[str, Subscription] = {}
        # The (name, hook) pairs for each event.
        self.hooks: dict[str, list[tuple[str, Hook]]] = {}
        # Keyed by ``Service`` or ``Service/handler``.
        self.pauses: dict[str, ServicePause] = {}

    def is_paused(self, handler: str) -> bool:
        """Returns whether an operator has paused ``Service/handler`` or its whole service."""
        return find_pause(self.pauses, handler) is not None

    def adopt(
        self, version: int, put: tuple[tuple[str, RuleRow], ...], removed: tuple[str, ...]
    ) -> None:
        """Applies a rule update to both the table and the cache, and records its version."""
        rows, changed = dict(self.rows), list[RuleRow]()
        for key in removed:
            row = rows.pop(key, None)
            if row is not None:
                changed.append(row)
                self._rows.delete(key.encode())
        for key, row in (*put, (VERSION_KEY, RulesVersion(version))):
            changed += [row, rows.get(key, row)]
            rows[key] = row
            self._rows.put(key.encode(), row)
        self._replace(dict(sorted(rows.items())), changed)

    def _replace(self, rows: dict[str, RuleRow], changed: list[RuleRow]) -> None:
        """Replaces the cached rows and rebuilds the affected lookup dictionaries.

        ``changed`` holds the old and new versions of the modified rows.
        """
        self.rows = rows
        version = rows.get(VERSION_KEY)
        self.version = version.version if isinstance(version, RulesVersion) else 0
        kinds = {type(row) for row in changed}
        if Rule in kinds:
            self.rules = rules_in(rows)
            self.found_rules = {}
        if any(isinstance(row, Rule | Membership) and row.rank is not None for row in changed):
            self.ranks = ranks_in(self.rules.items(), memberships_in(rows).values())
        if Connection in kinds:
            self.connections = connections_in(rows)
        if Subscription in kinds:
            self.subscriptions = subscriptions_in(rows)
        if ServicePause in kinds:
            self.pauses = pauses_in(rows)
        if Hook in kinds:
            self.hooks = {}
            for name, hook in hooks_in(rows).items():
                for event in () if hook.disabled else hook.events:
                    self.hooks.setdefault(event, []).append((name, hook))
