"""Which invocations must move to other pools, and where to."""

import pytest
from tests.engine.engine_harness import FIRST_MS, EngineHarness
from tests.node.registry.builders import registered

from perdure.engine.commands.commands import Invoke
from perdure.engine.invocations.notifications import input_entry
from perdure.engine.tables.invocations import FlowControl, HandlerKind, Source, SourceKind, Target
from perdure.node.registry.current_pools import CurrentPools
from perdure.node.registry.pool_members import pools_in_effect
from perdure.node.ruleset.register import Ruleset

BODY = b'{"tenant": "acme", "user": "ada"}'


def current(declared: str, batched: tuple[str, ...] = ()) -> CurrentPools:
    registry = registered({"perdure.pool": declared})
    pools = CurrentPools(registry, pools_in_effect(registry, Ruleset()), batched)
    pools.succeed(None, FIRST_MS)
    return pools


def new_pools(old: str, pools: CurrentPools, handler: str = "h") -> str | None:
    harness = EngineHarness()
    (partition,), id = harness.partitions, harness.new_id(0)
    target, source = Target("S", handler, None, HandlerKind.SERVICE), Source(SourceKind.INGRESS)
    flow = FlowControl("", pools=tuple(old.split())) if old else None
    command = Invoke(
        id=id,
        target=target,
        input=input_entry([], BODY),
        source=source,
        sink=None,
        execute_at_ms=0,
        idempotency_key=None,
        completion_retention_ms=0,
        journal_retention_ms=0,
        flow=flow,
    )
    harness.propose(command, partition)
    change = pools.find_change(partition.store, id, harness.row(id).spec, f"S/{handler}")
    return None if change is None else " ".join(change.pools)


@pytest.mark.parametrize(
    ("old", "declared", "expected"),
    [
        ("", "", None),
        ("@b @a", "@a @b", None),
        ("@a/acme", "@a/{input:/tenant}", None),
        ("@a/acme", "@a/{header:x-withheld}", None),
        ("", "@a", "@a"),
        ("@a", "", ""),
        ("@a @b", "@a", "@a"),
        ("@a/acme", "@b/{input:/tenant}", "@b/acme"),
        ("@a", "@a/{input:/tenant}", "@a/acme"),
        ("@a/acme", "@a/{input:/user}", "@a/ada"),
    ],
)
def test_invocation_follows_its_handler(old: str, declared: str, expected: str | None) -> None:
    assert new_pools(old, current(declared)) == expected


def test_invocation_of_a_removed_handler_keeps_its_pools() -> None:
    assert new_pools("@a", current(""), handler="removed") is None


def test_batch_keeps_the_pool_that_its_first_item_chose() -> None:
    assert new_pools("@a/globex", current("@a/{input:/tenant}", ("S/h",))) is None


def test_digest_depends_on_the_templates_but_not_on_their_order() -> None:
    assert current("").digest == 0
    assert current("@a @b").digest == current("@b @a").digest
    assert current("@a/{input:/user}").digest != current("@a/{input:/tenant}").digest


def test_calls_are_checked_for_a_while_after_a_change() -> None:
    first, same, changed = current("@a"), current("@a"), current("@b")
    same.succeed(first, FIRST_MS + 5)
    changed.succeed(first, FIRST_MS + 5)
    assert same.trusted_after_ms == FIRST_MS
    assert changed.trusted_after_ms > FIRST_MS + 5  # Another node may not know of it yet.
