"""The invariants of scenarios with trees. Each one's docstring states its guarantee."""

from tests.simulation.harness.product.effects import (
    booking_checks,
    call_checks,
    continuing_checks,
    handler_checks,
)
from tests.simulation.harness.product.effects.history import Check, History, Verdicts


def no_work_is_stranded(history: History) -> Verdicts:
    """Every invocation ends, and no request fails with an internal error."""
    for record in history.records.values():
        yield record.outcome is not None, record
    for request in history.world.requests:
        if request.verb != "result":  # which has the status of the handler's error
            is_served = request.status is not None and request.status < 500
            yield is_served or (history.has_faults and request.status != 500), request


def _by_name(*checks: Check) -> dict[str, Check]:
    return {check.__name__.replace("_", "-"): check for check in checks}


INVARIANTS = _by_name(
    no_work_is_stranded,
    *booking_checks.CHECKS,
    *call_checks.CHECKS,
    *handler_checks.CHECKS,
    *continuing_checks.CHECKS,
)


def applicable(history: History) -> dict[str, Check]:
    """An invocation that never ends is reported once, and not again for all that it left undone."""
    return INVARIANTS if history.has_ended else _by_name(no_work_is_stranded)
