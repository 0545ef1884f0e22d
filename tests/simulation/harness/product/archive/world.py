"""The ledger of a scenario, from which follows what the server should still have."""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Literal

from tests.simulation.harness.product.archive.stories import Setting

RETENTION_HOURS = 24
_FAILURE_HOURS: dict[Setting, int] = {"unset": 7 * 24, "3d": 3 * 24, "12d": 12 * 24}

Stage = Literal["retained", "archived", "gone"]


@dataclass
class Run:
    """A run that has ended. ``order`` is 0 if the handler only looks on or passes something on."""

    id: str
    handler: str
    tenant: str
    order: int
    hour: int
    has_failed: bool
    is_rerun: bool = False
    is_selectable: bool = True  # by the status `failed`, which a missed deadline doesn't have
    is_deleted: bool = False


@dataclass
class World:
    """What handlers and steps have done.

    Attributes:
        hour: The number of hours that have been skipped.
        has_faults: Whether a fault strikes during the current visit's actions.
        providers: The state of each tenant's payment provider.
        effects: For each order and kind of effect, the hour and idempotency key of each request.
    """

    setting: Setting
    hour: int = 0
    has_faults: bool = False
    providers: dict[str, Literal["up", "down", "hanging"]] = field(default_factory=dict)
    runs: dict[object, Run] = field(default_factory=dict)
    effects: defaultdict[tuple[int, str], set[tuple[int, str]]] = field(
        default_factory=lambda: defaultdict(set)
    )
    # What each order's workflow last found in its state and promises, before and after paying.
    sightings: dict[tuple[int, str], list[int]] = field(default_factory=dict)
    lines: list[str] = field(default_factory=list)

    def log(self, tenant: str, *details: object) -> None:
        self.lines.append(f"{self.hour:5} h  {tenant:9} {' '.join(map(str, details))}")

    def add_run(self, key: object, run: Run) -> None:
        """Records the end of a run. A replay may reach it again."""
        if run.order and key not in self.runs:
            ending = "fails" if run.has_failed else "succeeds"
            self.log(run.tenant, f"order {run.order}:", run.handler, run.id[-6:], ending)
        self.runs[key] = run

    def stage_of(self, run: Run) -> Stage:
        age = self.hour - run.hour
        if run.is_deleted:
            return "gone"
        if age < RETENTION_HOURS:
            return "retained"
        is_eligible = (run.has_failed or run.is_rerun) and not run.handler.startswith("Brief/")
        return "archived" if is_eligible and age < _FAILURE_HOURS.get(self.setting, 0) else "gone"

    def latest_runs(self, tenant: str) -> Iterator[Run]:
        """Yields the latest run of each invocation that has worked on one of a tenant's orders."""
        runs = (run for run in self.runs.values() if run.tenant == tenant and run.order)
        yield from {run.id: run for run in runs}.values()

    def count(self, order: int, *effects: str) -> int:
        return sum(len(self.effects[order, effect]) for effect in effects)

    def format(self) -> str:
        """Returns the ledger as a table, for people."""
        return "\n".join(self.lines)
