"""Installs hooks in an engine, and finds the calls that they make."""

from typing import Any

from tests.engine.engine_harness import EngineHarness
from tests.engine.entries import DAY_MS

from perdure.core.ids import InvocationId
from perdure.engine.commands.apply_version import APPLY_VERSION, VERSIONS
from perdure.engine.commands.commands import AdoptRules, RaiseApplyVersion
from perdure.engine.tables.invocations import HandlerKind, Target
from perdure.engine.tables.ruleset import Hook, hook_key

TAKER = Target("DeadLetters", "take", None, HandlerKind.SERVICE)


def hook(*events: str, **fields: Any) -> Hook:
    settings = {"to": "", "target": TAKER, "retention": (DAY_MS, DAY_MS), "source": "/test"}
    return Hook(events=events, **{**settings, **fields})


def with_hooks(count: int = 1, **hooks: Hook) -> EngineHarness:
    harness = EngineHarness(count)
    put = tuple((hook_key(name), each) for name, each in hooks.items())
    for partition in harness.partitions:
        harness.propose(RaiseApplyVersion(APPLY_VERSION, VERSIONS[APPLY_VERSION]), partition)
        harness.propose(AdoptRules(1, put, ()), partition)
    return harness


def calls(harness: EngineHarness, target: Target = TAKER) -> list[InvocationId]:
    """Returns the invocations of a handler, in the order of their creation."""
    rows = [row for each in harness.partitions for row in each.store.invocations.scan(b"", 1000)]
    found = [(row.spec.accepted_lsn, id) for id, row in rows if row.spec.target == target]
    return [InvocationId(id) for _, id in sorted(found)]
