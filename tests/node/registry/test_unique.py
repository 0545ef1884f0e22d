"""Unique keys, limits and retry options in the metadata of handlers."""

import pytest
from tests.node.registry.builders import registered

from perdure.core.clock import SystemClock
from perdure.core.entropy import SystemEntropy
from perdure.core.errors import BadRequest
from perdure.core.ids import partition_key_of
from perdure.engine.commands.commands import Invoke
from perdure.engine.tables.coalescing import CoalescingRow
from perdure.engine.tables.invocations import Target
from perdure.engine.tables.ruleset import Rule, Subscription
from perdure.node.config.declared_limits import declared_rules, with_defaults
from perdure.node.registry.catalogue import Catalogue, Defaults
from perdure.node.registry.coalescing import CoalescedCall, CoalescingRule
from perdure.node.registry.unique import identify_call
from perdure.node.ruleset.register import Ruleset
from perdure.node.sources.calls import RecordCalls, find_callee
from perdure.node.sources.interface import SourceRecord


def test_records_with_the_same_key_meet_in_one_partition() -> None:
    catalogue = Catalogue(registered({"perdure.unique": "join:{input:/id}"}), Defaults())
    callee = find_callee(catalogue, "S", "h")
    subscription = Subscription(
        source="", sink="", options={}, created=1, version=1, created_at_ms=0
    )

    def call(part: str, body: bytes) -> Invoke:
        calls = RecordCalls("sub_1", subscription, part, SystemClock(), SystemEntropy())
        return calls.make(callee, SourceRecord("1", None, body, (), 1), None)

    one, two, other = call("0", b'{"id":1}'), call("1", b'{"id":1}'), call("0", b'{"id":2}')
    assert one.id != two.id and one.coalescing == two.coalescing != other.coalescing
    assert partition_key_of(one.id) == partition_key_of(two.id) != partition_key_of(other.id)
    with pytest.raises(ValueError, match="unique key"):  # the record is parked
        call("0", b"{}")


def test_separator_in_a_value_does_not_merge_keys_or_groups() -> None:
    template = "{input:/0}/{input:/1}"
    handler = registered({"perdure.unique": f"join:{template}"}).service("S").handlers["h"]
    rule = CoalescingRule(CoalescingRow(by=template, quiet_ms=1, wait_ms=1))

    def key(body: bytes, headers: dict[str, str]) -> bytes:
        target = Target("S", "h", None, handler.kind)
        return identify_call(bytes(24), target, None, handler, headers, body)[1].group

    def group(body: bytes) -> int:
        call = CoalescedCall(service="S", handler="h", input=body, headers={}, flow=None)
        return rule.assign_group(call)[0]

    first, second = b'["a/b", "c"]', b'["a", "b/c"]'
    assert key(first, {}) != key(second, {}) == key(b"", {"x-perdure-unique": "join:a/b/c"})
    assert group(first) != group(second)


def test_declared_rule_disappears_with_its_code_but_an_override_stays() -> None:
    limits = '{"@a": {"concurrency": 1}, "@b": {"concurrency": 1}}'
    declared = declared_rules(registered({"perdure.limits": limits}))
    ruleset = with_defaults(Ruleset(rules={"@b": Rule(9, rank=50)}), declared, 0)
    assert {name: rule.concurrency for name, rule in ruleset.rules.items()} == {"@a": 1, "@b": 9}
    assert with_defaults(ruleset, declared, 1) == ruleset
    assert [*with_defaults(ruleset, {}, 1).rules] == ["@b"]


@pytest.mark.parametrize(
    "metadata",
    [
        {"perdure.unique": "{input:/id}"},
        {"perdure.unique": "join:{inptu:/id}"},
        {"perdure.unique": "join:", "perdure.gather.quiet": "1s"},
        {"perdure.limits": "8"},
        {"perdure.limits": '{"scope": {"concurrency": 1}}'},
        {"perdure.limits": '{"@a": {"rate": "fast"}}'},
        {"perdure.limits": '{"@a": {"burst": 5}}'},
        {"perdure.retry.jitter": "2"},
    ],
    ids=str,
)
def test_invalid_declaration_is_refused(metadata: dict[str, str]) -> None:
    with pytest.raises(BadRequest, match="metadata"):
        registered(metadata)
