"""Failure groups of the overview."""

from types import SimpleNamespace

from perdure.admin.api.dashboard.overview import _inspect
from perdure.admin.api.dashboard.totals import Totals, TotalsAccumulator, merge
from perdure.core.ids import make_invocation_id
from perdure.engine.tables.invocations import Pin, Progress, Queued, Source, Spec, Target
from perdure.engine.tables.journal import AttemptFailure, Event, EventKind


def count_delayed_retries(*deployments: str) -> Totals:
    """Counts invocations whose retry is so far away that they have no session."""
    event = Event(EventKind.TRANSIENT_ERROR, 0, 5, AttemptFailure(500, "refused"))
    store = SimpleNamespace(events=SimpleNamespace(get=lambda *_: event))
    spec = Spec(1, Target("Shop", "buy", None, 0), Source(0), None, 1, 0, None, 0, 0)
    accumulator = TotalsAccumulator()
    for deployment in deployments:
        row = Queued(spec, Progress(2, 2, Pin(deployment, 7), 1, 1, 1, False), 0, retry_at_ms=9)
        _inspect(store, accumulator, make_invocation_id(1, 1), row, "backing-off", None)
    return accumulator.totals()


def test_delayed_retries_are_grouped_and_counted_by_deployment() -> None:
    parts = count_delayed_retries("dp_1", "dp_2"), count_delayed_retries("dp_1", "dp_1")
    (group,) = merge(parts).failures
    assert (group.count, group.by_deployment) == (4, {"dp_1": 3, "dp_2": 1})
