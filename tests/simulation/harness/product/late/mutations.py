"""Histories in which a late retry used to be bolder, and mutations that bring those faults back."""

from math import inf
from unittest.mock import AsyncMock, patch

from tests.simulation.harness.product.effects.stories import Manage, Story
from tests.simulation.harness.product.effects.tree import (
    Approval,
    Book,
    Call,
    Check,
    Gather,
    Saga,
    Sleep,
    Step,
    Timeout,
    Try,
    Write,
)
from tests.simulation.harness.product.late.invariants import CONTINUES, EFFECTS, SKIPS, WARNS
from tests.simulation.harness.product.late.stories import EarlierRetry, Retention, Scenario
from tests.simulation.harness.product.mutations import Mutation, Patch

from perdure.admin.api.reruns import starting, verdicts
from perdure.admin.api.reruns.safety import evidence
from perdure.admin.api.reruns.safety.undone_calls import ExpiredCalls
from perdure.engine.invocations import failed_callers, late_results
from perdure.engine.tables.invocations import unless_archived

_BROKEN = Step(failure="broken")
_FAIL, _FAILING_CALL = Book(90, _BROKEN), Call(91, (Book(92, _BROKEN),))
_FAILING_SEND = Call(91, (Book(92, _BROKEN),), mode="send")
_CHILD = Call(93, (Book(94),), "workflow")
_INCOMPLETE_SAGA = Saga(95, (Book(96, refund=_BROKEN), _FAIL))
_SLOWLY_UNDONE = Saga(97, (Book(98, refunds_by_call=True), Book(99, _BROKEN, _BROKEN)))
_AGAIN = (EarlierRetry(20, from_failure=True),)
_WRITES = (
    Story(Call(1, (Write(2, _BROKEN),), "object", key=9)),
    Story(Call(3, (Write(4),), "object", key=9), at=5),
)
_APPROVAL = (
    Story(Call(1, (Timeout(2, (Approval(3), Book(4)), 4.9),), "workflow", key=9)),
    Story(Call(5, (Check(6, _BROKEN),), "decision", key=9), at=1),
)
_NEXT = (
    Story(
        Call(
            11,
            (
                Book(15),
                Timeout(12, (Approval(13), Book(14)), 4.9),
            ),
            "workflow",
            key=9,
        )
    ),
)


def _tell(*body, target="service", **options) -> Scenario:
    return Scenario((Story(Call(1, body, target)),), **options)


def _deciding(name: str, value: bool) -> Patch:
    return patch.object(evidence, name, lambda *_, **__: value)


_NO_MARKS = patch.object(failed_callers, "_remember", lambda *_: None)
_NO_EXPIRED_CALLS = patch.object(
    verdicts, "find_expired_calls", AsyncMock(return_value=ExpiredCalls([], [], [], []))
)
_NO_REFUSAL = patch.object(starting, "_check_expired", AsyncMock(return_value=[]))
_REFUNDED_SEND = Saga(2, (_FAILING_SEND, _FAIL))

MUTATIONS = [
    Mutation(
        SKIPS,
        "a call outlives its caller's journal",
        _deciding("has_lost_journal", False),
        _tell(
            Saga(2, (Book(3), _FAILING_CALL)),
            target="workflow",
            retention=Retention(workflow=30, workflow_journal=1),
        ),
    ),
    Mutation(
        SKIPS,
        "a compensation outlives its caller's journal",
        _deciding("has_lost_journal", False),
        _tell(
            Saga(2, (Book(3, _BROKEN, _BROKEN, refunds_by_call=True),)),
            target="workflow",
            retention=Retention(workflow=30, workflow_journal=1),
        ),
    ),
    Mutation(
        SKIPS,
        "a send's sender has expired inside a compensated saga",
        _deciding("has_caller_succeeded", True),
        _tell(Saga(2, (Book(3), Call(4, (_FAILING_SEND,)), _FAIL))),
    ),
    Mutation(
        SKIPS,
        "a send has been repeated through a sender that has expired",
        _deciding("may_have_outlived_caller", False),
        _tell(Call(2, (_FAILING_SEND,)), _FAIL, earlier=(EarlierRetry(is_fixed=True),)),
    ),
    Mutation(
        SKIPS,
        "a send's sender has failed and expired",
        _NO_MARKS,
        _tell(_REFUNDED_SEND, target="workflow", retention=Retention(workflow=1)),
    ),
    Mutation(
        SKIPS,
        "a new call has taken the key of a send's failed sender",
        _NO_MARKS,
        Scenario(
            (Story(Call(1, (_REFUNDED_SEND,), "workflow", key=9)),),
            newcomers=(Story(Call(11, (Book(12),), "workflow", key=9)),),
        ),
    ),
    Mutation(
        SKIPS,
        "a send's sender was cancelled, has started over and has expired",
        _NO_MARKS,
        Scenario(
            (Story(Call(1, (_FAILING_SEND, Sleep(2, 6))), (Manage("cancel", 1, after=5),)),),
            earlier=(EarlierRetry(is_fixed=True, includes_stopped=True),),
        ),
    ),
    Mutation(
        WARNS,
        "newer calls have expired",
        _deciding("may_hide_newer_calls", False),
        Scenario(_WRITES),
    ),
    Mutation(
        WARNS,
        "newer calls expire before a second retry",
        patch.object(evidence, "first_created_at_ms", lambda spec: spec.created_at_ms),
        Scenario(_WRITES, earlier=(EarlierRetry(20),), hours=10),
    ),
    Mutation(
        EFFECTS,
        "a child expires before a second retry",
        _NO_EXPIRED_CALLS,
        _tell(_CHILD, _FAIL, earlier=_AGAIN, hours=10, way="start over"),
    ),
    Mutation(
        EFFECTS,
        "a failed call's key expires before a second retry",
        _deciding("counts_as_expired", False),
        _tell(
            Call(2, (_FAIL,), sharing="idempotency"),
            earlier=(EarlierRetry(20),),
            hours=10,
            way="start over",
        ),
    ),
    Mutation(
        EFFECTS,
        "finishing a compensation takes a call out of the archive",
        patch.object(evidence, "counts_as_expired", lambda row: unless_archived(row) is None),
        _tell(
            Saga(
                2,
                (Book(3), Call(4, (Call(5, (Book(6), _INCOMPLETE_SAGA), sharing="idempotency"),))),
            )
        ),
    ),
    Mutation(
        EFFECTS,
        "a failed child outlives the run that started it",
        _deciding("has_stranded_child", False),
        _tell(
            Try(2, (Call(3, (_FAIL,), "workflow"),), (Book(4),)),
            Book(5, _BROKEN),
            retention=Retention(service=1),
            earlier=(EarlierRetry(20),),
            hours=10,
            way="start over",
        ),
    ),
    Mutation(
        EFFECTS, "a rerun's child has expired", _NO_REFUSAL, _tell(_CHILD, _FAIL, way="rerun")
    ),
    Mutation(
        EFFECTS,
        "a rerun's grandchild has expired",
        _NO_REFUSAL,
        # The rerun warns of the first story's call, so only the second one's effects are checked.
        Scenario(
            (Story(Call(1, (Call(2, (_CHILD,)), _FAIL))), Story(Call(3, (Book(4, _BROKEN),)))),
            way="rerun",
        ),
    ),
    Mutation(
        EFFECTS,
        "a child that failed in a compensated saga has expired",
        _NO_REFUSAL,
        _tell(
            Saga(2, (Book(3), Call(4, (_FAIL,), "workflow"))),
            retention=Retention(workflow=1),
            way="rerun",
        ),
    ),
    Mutation(
        EFFECTS,
        "an approval outlives its workflow",
        _deciding("has_outlived_workflow", False),
        Scenario(_APPROVAL, newcomers=_NEXT),
    ),
    Mutation(
        EFFECTS,
        "an approval is rerun after its workflow",
        _NO_REFUSAL,
        Scenario(_APPROVAL, newcomers=_NEXT, way="rerun"),
    ),
    Mutation(
        CONTINUES,
        "a fan-out's other call has expired",
        patch.object(late_results, "LATE_RESULTS", inf),
        _tell(Gather(2, (_FAILING_CALL, Call(3, (Book(4, Step(1)),))))),
    ),
    Mutation(
        CONTINUES,
        "a send's sender was called by a client, and has succeeded and expired",
        _deciding("has_caller_succeeded", False),
        _tell(_FAILING_SEND),
    ),
]

SCENARIOS = {each.rule: each.scenario for each in MUTATIONS} | {
    "a call outlives its caller without being archived": _tell(
        Try(2, (Call(3, (_FAIL,), "workflow"),), (Book(4),)),
        retention=Retention(workflow=30, workflow_journal=1),
    ),
    "the call around an archived child expires in a compensated saga": _tell(
        Saga(2, (Book(3), Call(4, (Call(5, (_FAIL,), "workflow"),)))),
        target="object",
        retention=Retention(service_journal=3),
        earlier=(EarlierRetry(49),),
        way="rerun",
    ),
    "a saga has succeeded far below a compensated call": _tell(
        Saga(2, (Call(3, (Call(4, (Saga(5, (Book(6),)),)),), "object"), _FAIL))
    ),
    "a newcomer replaces the caller of a keyed call that has continued": Scenario(
        stories=(Story(Call(1, (Call(2, (_FAIL,), sharing="idempotency"),), "workflow", key=3)),),
        earlier=(EarlierRetry(from_failure=True),),
        newcomers=(Story(Call(4, target="workflow", key=3)),),
    ),
    "a nested call is between the compensations of its resumed saga": _tell(
        Call(2, (Saga(3, (Book(4, refunds_by_call=True), Call(5, (_SLOWLY_UNDONE,)))),))
    ),
    **{
        f"a compensated call hides a failed workflow ({way})": _tell(
            Saga(
                2,
                (Call(3, (Try(4, (Call(5, (_FAIL,), "workflow"),)),), "object"), Book(6, _BROKEN)),
            ),
            way=way,
        )
        for way in ("rerun", "continue")
    },
    "a failed child can no longer be retried": _tell(
        Saga(2, (Book(3, refund=_BROKEN), Call(4, (_FAIL,), "workflow"))),
        retention=Retention(service=30, workflow=30, service_journal=30, workflow_journal=3),
        earlier=(EarlierRetry(49),),
        way="start over",
    ),
    "a failed child can't start over, because its own call has expired": _tell(
        Try(2, (Call(3, (Call(4), _FAIL), "workflow"),), (Book(5),)),
        Book(6, _BROKEN),
        retention=Retention(workflow=30),
        way="start over",
    ),
    "a failed child in a compensated saga can't start over, because its call has expired": _tell(
        Saga(2, (Book(3, refund=_BROKEN), Call(4, (Call(5, target="object"), _FAIL), "workflow"))),
        retention=Retention(workflow=30),
        way="start over",
    ),
    "a call in a compensated saga has succeeded after its caller failed": _tell(
        Saga(2, (Book(3), Call(4, (Gather(5, (_FAIL, Call(6, (Book(7),)))),)))), target="workflow"
    ),
    "a child isn't continued without the caller whose block would restart": _tell(
        Saga(2, (Book(3), Call(4, (Call(5), Call(6, (_FAIL,), "workflow"))))),
        retention=Retention(workflow=30),
    ),
    "a skipped caller is still compensating when its send is checked": _tell(
        Saga(
            2,
            (
                Call(3, (Call(4, (_FAIL,), sharing="idempotency"), Book(5)), mode="send"),
                Book(6, _BROKEN, _BROKEN),
            ),
        )
    ),
    "a child's failed compensation outlives its journal": _tell(
        Call(2, (_INCOMPLETE_SAGA,), "workflow"),
        retention=Retention(workflow=30, workflow_journal=1),
        way="start over",
    ),
}
