"""Calls in pools that allow one start every ten seconds."""

from tests.engine.engine_harness import EngineHarness
from tests.engine.shared_pool_calls import SERVICE

from perdure.engine.commands.apply_version import RATE_LIMITED_RETRIES
from perdure.engine.commands.commands import RaiseApplyVersion
from perdure.engine.tables.ruleset import Rule


def start(flow, target=SERVICE):
    harness = EngineHarness(3)
    for partition in harness.partitions:
        harness.propose(RaiseApplyVersion(RATE_LIMITED_RETRIES, "0.7.0"), partition)
    harness.set_rules(**{"s": Rule(rate=(1, 10_000)), "@p": Rule(rate=(1, 10_000))})
    return harness, call(harness, flow, target)


def call(harness, flow, target=SERVICE):
    id = harness.new_id(0)
    harness.invoke(target, id=id, flow=flow)
    harness.deliver_messages()
    return id


def wait(harness, ms):
    harness.advance(ms)
    harness.deliver_messages()
