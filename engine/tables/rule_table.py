"""The table ``book`` of a partition, with its rows in memory.

``apply`` looks at them for each invocation, and there are few. So a look is one in a dictionary.
"""

from perdure.engine.tables.ruleset import (
    VERSION_KEY,
    Connection,
    Hook,
    Membership,
    Rule,
    RuleRow,
    RulesVersion,
    Subscription,
    connections_in,
    hooks_in,
    memberships_in,
    ranks_in,
    rules_in,
    subscriptions_in,
)
from perdure.engine.tables.table_rows import Layers, Rows, TableId

_ROWS_MAX = 1 << 20  # more than a register can have


class RuleTable:
    """The rules as of the last ``AdoptRules``. ``version`` 0: the partition has none.

    ``rules`` are by pattern, ``hooks`` by event, with their names, ``subscriptions`` by id,
    ``connections`` by address, and ``ranks`` by the first part of a shared pool's name. All are in
    the order of their keys, on each replica.
    """

    def __init__(self, store: Layers) -> None:
        self._rows: Rows[RuleRow] = Rows(store, TableId.BOOK, RuleRow)
        self.load()

    def load(self) -> None:
        """Reads all rows, after the tables were opened or replaced."""
        self.clear()
        rows = {key.decode(): row for key, row in self._rows.scan(b"", _ROWS_MAX)}
        self._replace(rows, list(rows.values()))

    def clear(self) -> None:
        """Forgets the rows in memory, because the tables are about to be replaced."""
        self.rows: dict[str, RuleRow] = {}
        self.version = 0
        self.rules: dict[str, Rule] = {}
        # What ``engine/pools/rules.py`` has found in these rules.
        self.found_rules: dict[bytes, tuple[str, Rule] | None] = {}
        self.ranks: dict[str, int] = {}
        self.connections: dict[str, Connection] = {}
        self.subscriptions: dict[str, Subscription] = {}
        self.hooks: dict[str, list[tuple[str, Hook]]] = {}

    def adopt(
        self, version: int, put: tuple[tuple[str, RuleRow], ...], removed: tuple[str, ...]
    ) -> None:
        """Changes the rows to those of a later version of the rules."""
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
        """Takes over the rows. ``changed``: those that are new, were removed or replaced."""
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
        if Hook in kinds:
            self.hooks = {}
            for name, hook in hooks_in(rows).items():
                for event in () if hook.disabled else hook.events:
                    self.hooks.setdefault(event, []).append((name, hook))
