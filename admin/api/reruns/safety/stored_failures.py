"""Applies the rule in ``failure_points.py`` to a stored invocation."""

from perdure.admin.api.http.context import CallFate, Context
from perdure.admin.api.reruns.safety.failure_points import (
    FailurePoint,
    HandlerTraits,
    Obstacle,
    find_failure,
)
from perdure.core.django_tasks import DJANGO_SERVICE
from perdure.core.ids import InvocationId, partition_key_of
from perdure.engine.invocations import late_results
from perdure.engine.invocations.shared_calls import call_in
from perdure.engine.tables.invocations import Completed, HandlerKind

_CACHED_RUNS_MAX = 64


def read_failure(context: Context, id: InvocationId, row: Completed) -> FailurePoint | Obstacle:
    """Returns where the journal of a failed invocation can continue, or why it can't."""
    store, target = context.gateway.store(partition_key_of(id)), row.spec.target
    route = context.registry.catalogue.latest(target.service, target.handler)
    traits = HandlerTraits(
        is_object=target.kind == HandlerKind.EXCLUSIVE,
        is_perdure_sdk=route is not None and route.is_perdure_sdk,
        is_task=target.service.partition(".")[0] == DJANGO_SERVICE,
    )
    journal = [entry for _, entry in store.journal.scan(id)]
    return find_failure(journal, traits, late_results.read(store, id, journal))


def read_call_fates(
    context: Context, id: InvocationId, row: Completed
) -> dict[InvocationId, CallFate]:
    """Returns what becomes of each call and send of a failed run if the run continues.

    The result is cached, because thousands of sends may ask about the same long journal.
    """
    store = context.gateway.store(partition_key_of(id))
    # A late result can change the answer, for example if a cancelled call succeeds after all.
    changed_lsn = late_results.latest_lsn(store, id) or row.spec.accepted_lsn
    cache, run = context.call_fates, (id, changed_lsn)
    if run not in cache:
        if len(cache) == _CACHED_RUNS_MAX:
            cache.clear()
        found = read_failure(context, id, row)
        point = found if isinstance(found, FailurePoint) else FailurePoint(cut=0)
        calls = enumerate(call_in(entry) for _, entry in store.journal.scan(id))
        cache[run] = {call: "kept" if at < point.cut else "discarded" for at, call in calls if call}
        cache[run] |= dict.fromkeys(point.callees, "continued")
    return cache[run]
