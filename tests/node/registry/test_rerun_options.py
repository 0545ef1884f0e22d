"""The pools, priority and labels of a rerun."""

import pytest
from tests.node.registry.builders import registered

from perdure.engine.invocations.notifications import input_entry
from perdure.engine.tables.invocations import (
    FlowControl,
    HandlerKind,
    Source,
    SourceKind,
    Spec,
    Target,
    make_flow,
)
from perdure.engine.tables.ruleset import Membership
from perdure.node.config.coalescing import rules_in_effect
from perdure.node.registry.catalogue import Catalogue, Defaults
from perdure.node.registry.memberships import put_membership
from perdure.node.registry.pool_members import pools_in_effect
from perdure.node.registry.rerun_options import options_for_rerun
from perdure.node.ruleset.register import Ruleset

URGENT = {"x-perdure-urgency": "1"}
LABELS = {"perdure.label.tenant": "{input:/tenant}", "perdure.label.team": "video"}


def rerun(metadata, flow=None, labels=(), headers=None, body=b'{"tenant": "acme"}', member=None):
    registry = registered(metadata)
    ruleset = Ruleset() if member is None else put_membership(Ruleset(), member, 0)
    catalogue = Catalogue(registry, Defaults())
    catalogue.shared_pools = pools_in_effect(registry, ruleset)
    catalogue.coalescing_rules = rules_in_effect(registry, ruleset)
    target, source = Target("S", "h", None, HandlerKind.SERVICE), Source(SourceKind.INGRESS)
    spec = Spec(1, target, source, None, 0, 0, None, 0, 0, flow=flow, labels=labels)
    payload = input_entry([*(headers or {}).items()], body)
    return options_for_rerun(catalogue, catalogue.latest("S", "h"), spec, payload)


def test_plain_call_stays_plain() -> None:
    assert rerun({}) == rerun({}, headers=URGENT) == (None, ())


def test_current_pools_replace_the_old_ones() -> None:
    declared = {"perdure.pool": "@api/{input:/tenant}"}
    assert rerun(declared)[0] == FlowControl("", pools=("@api/acme",))
    old = FlowControl("eu", "a/b", pools=("@old",))
    assert rerun(declared, old)[0] == FlowControl("eu", "a/b", pools=("@api/acme",))
    assert rerun({}, old)[0] == FlowControl("eu", "a/b")
    assert rerun({}, FlowControl("", pools=("@old",)))[0] is None


def test_pool_whose_value_was_not_recorded_is_preserved() -> None:
    old = FlowControl("", pools=("@api/acme",))
    assert rerun({"perdure.pool": "@api/{header:x-secret}"}, old)[0] == old


@pytest.mark.parametrize(("headers", "priority"), [(URGENT, 1), ({}, 3)])
def test_own_priority_returns_when_a_rule_stops_overriding_it(headers, priority) -> None:
    member = Membership(handlers="S/h", pool="@api", urgency=6)
    first, _ = rerun({}, make_flow("eu", "", priority), headers=headers, member=member)
    assert first == make_flow("eu", "", 6, ("@api",))
    assert rerun({}, first, headers=headers)[0] == make_flow("eu", "", priority)


def test_priority_without_a_recorded_header_is_preserved() -> None:
    assert rerun({"perdure.pool": "@api"}, make_flow("eu", "", 1))[0].priority == 1


def test_invalid_priority_is_ignored() -> None:
    assert rerun({"perdure.pool": "@api"}, headers={"x-perdure-urgency": "soon"})[0].priority == 3


def test_missing_labels_are_added_unless_the_call_removed_them() -> None:
    old = (("stage", "paid"), ("team", "audio"))
    assert rerun(LABELS, labels=old)[1] == (*old, ("tenant", "acme"))
    assert rerun(LABELS, headers={"X-Perdure-Labels": "tenant="})[1] == (("team", "video"),)


def test_labels_that_cannot_be_added_do_not_prevent_the_rerun() -> None:
    assert rerun(LABELS, body=b"\xffPE1")[1] == (("team", "video"),)
    full = tuple((f"a{number:02}", "1") for number in range(16))
    assert rerun(LABELS, labels=full)[1] == full


def test_batch_is_not_labelled_after_one_item() -> None:
    declared = {**LABELS, "perdure.label.tenant": "{input:/0}", "perdure.gather.within": "1s"}
    assert rerun(declared, body=b'["a", "b"]')[1] == (("team", "video"),)
