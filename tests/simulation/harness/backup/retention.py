"""Checks after every write and deletion that nothing restorable has disappeared too early.

The rules come from docs/backup.md, and share no code with the product's decisions.
"""

from collections import Counter
from collections.abc import Iterable

from tests.simulation.harness.backup.catalog import Catalog, Entry
from tests.simulation.harness.backup.destination import Destination
from tests.simulation.harness.backup.history import require

DAY_S = 24 * 3600


class Retention:
    """Watches the bucket. The operator keeps ``pinned`` and ``erasing`` up to date."""

    def __init__(self, destination: Destination, retain: int, happened: Counter[str]) -> None:
        self.catalog = Catalog(destination)
        self.pinned: set[str] = set()
        # The secrets whose erasure was requested, but which no node has reported as complete.
        self.erasing: set[str] = set()
        # False while a set is taken that the schedule doesn't call for.
        self.is_scheduled_set_due = True
        self._bucket = destination.bucket
        self._retain = retain
        self._happened = happened
        self._lost: set[str] = set()

    def lose(self, keys: Iterable[str]) -> None:
        """Removes objects without blaming the node."""
        before = self.catalog.entries
        for key in keys:
            del self._bucket.objects[key]
            self.pinned = {name for name in self.pinned if f"pin-{name}" not in key}
        self._bucket.history.clear()
        self.catalog.refresh()
        self._lost |= before.keys() - self.catalog.entries.keys()

    def check(self, key: str) -> None:
        before = self.catalog.entries
        self.catalog.refresh()
        for name, entry in before.items():
            left = self.catalog.entries.get(name)
            require(left or name not in self.pinned, "retained", f"{key} broke the pinned {name}")
            if left is None or len(left.points) < len(entry.points):
                reason = self._find_reason(entry)
                where = "set" if entry.generation == self.catalog.generations[0] else "generation"
                require(reason, "retained", f"an older {where} lost {key}, which {name} needs")
                self._happened[f"deleted as {reason}"] += 1

    def _find_reason(self, entry: Entry) -> str | None:
        """Returns the documented reason why a set or its increments may be deleted, if any."""
        generations, document = self.catalog.generations, entry.document
        current = [e for e in self.catalog.entries.values() if e.generation == generations[0]]
        if entry.generation != generations[0]:
            successor = generations[generations.index(entry.generation) - 1]
            if current and self._bucket.now_ms() - successor.created_ms >= 7 * DAY_S * 1000:
                return "expired"
            return "erased" if current and self.erasing else None
        newer = [each for each in current if each.document.name > document.name]
        if not newer:
            return None
        lost = entry.marks.difference(*(each.marks for each in newer))
        require(not lost, "retained", f"no newer set has {sorted(lost)} from {document.name}")
        lost_count = sum(name > document.name for name in self._lost)
        kinds = Counter(each.document.set_kind for each in newer)
        if (
            document.set_kind != "scheduled"
            and kinds[document.set_kind] + lost_count >= self._retain
        ):
            return "displaced"
        # The oldest set is retired just before the next scheduled one is uploaded.
        if kinds["scheduled"] + lost_count >= self._retain - self.is_scheduled_set_due:
            return "retired"
        return None
