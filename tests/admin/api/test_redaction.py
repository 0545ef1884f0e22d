"""Reasons and chains for callers that may see only some services."""

import pytest
from msgspec import UNSET

from perdure.access.caller import Caller
from perdure.access.permissions import make_grant
from perdure.admin.api.invocations.awaited import AwaitedStep, Waiting
from perdure.admin.api.invocations.reason_json import Reason
from perdure.admin.api.invocations.redaction import visible_link, visible_objects, visible_reason
from perdure.admin.api.invocations.wait_graph import OTHER_SERVICE, Chain, Link, describe
from perdure.admin.api.invocations.wait_reasons import waits

VIEWER = Caller("key/shop", [make_grant("viewer", services=["Shop"])])
SINCE, LATER = "2026-01-01T00:00:00.000Z", "2026-01-02T00:00:00.000Z"
OWN = AwaitedStep(kind="call", target="Shop/order", invocation="inv_1")
OTHER = AwaitedStep(kind="call", index=3, target="Pay/a/b/charge", invocation="inv_2")
TIMER = AwaitedStep(kind="timer", until=LATER)


def test_reason_without_other_services_stays() -> None:
    reason = waits(Waiting((OWN, TIMER), 2), SINCE)
    assert visible_reason(reason, VIEWER) == reason


def test_other_services_lose_their_names() -> None:
    reason = waits(Waiting((OWN, OTHER, TIMER), 9, True), SINCE)
    assert "Pay/a/b/charge" in reason.sentence
    shown = visible_reason(reason, VIEWER)
    assert "Pay" not in str(shown) and "inv_2" not in str(shown)
    assert "the result of Shop/order (inv_1), the result of another invocation" in shown.sentence
    assert (shown.code, shown.since, shown.next_at) == ("several", SINCE, LATER)
    assert (shown.waits_for_count, shown.waits_for_all) == (9, True)
    assert shown.waits_for == [OWN, AwaitedStep(kind="call", index=3), TIMER]


def test_deadlock_names_only_visible_objects() -> None:
    reason = Reason(code="key_held", short="", sentence="waiting for key 'a'", since=SINCE)
    reason.deadlock = ["Pay/a", "Pay/b", "Shop/a"]
    shown = visible_reason(reason, VIEWER)
    assert shown.deadlock == ["Shop/a", OTHER_SERVICE]
    assert shown.short == f"deadlock: Shop/a, {OTHER_SERVICE}"
    assert reason.deadlock == ["Pay/a", "Pay/b", "Shop/a"]


def test_object_keys_limit_what_is_visible() -> None:
    viewer = Caller("key/eu", [make_grant("viewer", services=["Shop"], keys=["eu-"])])
    assert visible_objects(["Shop/us-1", "Shop/eu-1"], viewer) == ["Shop/eu-1", OTHER_SERVICE]


@pytest.mark.parametrize("code", ["failing", "gave_up", "working", "failed", "code_changed"])
def test_messages_of_other_services_are_hidden(code: str) -> None:
    secret = "card 4711 refused"
    reason = Reason(code=code, short=secret, sentence=secret, since=SINCE, next_at=LATER)  # type: ignore[arg-type]
    link = visible_link(Link(id="inv_2", target="Pay/charge", reason=reason), VIEWER)
    assert link.reason and (link.reason.code, link.reason.next_at) == (code, LATER)
    assert "4711" not in str(link) and "Pay" not in str(link)


def test_chain_keeps_the_reason_at_its_end() -> None:
    links = [
        Link(id="inv_1", target="Shop/order", reason=waits(Waiting((OTHER,), 1), SINCE)),
        Link(id="inv_2", target="Pay/a/b/charge", reason=waits(Waiting((TIMER,), 1), SINCE)),
    ]
    sentence = describe(Chain([visible_link(each, VIEWER) for each in links], [], False))
    assert sentence == f"waiting for inv_2: sleeping until {LATER}"


def test_link_that_could_not_be_read_has_no_name() -> None:
    link = visible_link(Link(id="inv_2", unknown="no leader"), VIEWER)
    assert (link.target, link.reason, link.unknown) == (UNSET, UNSET, "no leader")


def test_cancellation_is_still_reported_without_other_services() -> None:
    reason = waits(Waiting((OTHER,), 1), SINCE)
    reason.name_cancellation("replaced", waits_for_cleanup=True)
    shown = visible_reason(reason, VIEWER)
    assert "Pay" not in str(shown)
    assert shown.short == "cancelling (replaced): waiting for its calls to clean up"
