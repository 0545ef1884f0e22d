"""Signals for invocations that have not started yet, by apply version."""

import pytest
from tests.engine.engine_harness import FIRST_MS, EngineHarness
from tests.engine.entries import exclusive

from perdure.core.ids import InvocationId
from perdure.engine.commands.apply_version import EARLY_SIGNALS, VERSIONS
from perdure.engine.commands.commands import Kill, RaiseApplyVersion

STATUSES = pytest.mark.parametrize("status", ["scheduled", "inboxed"])


def unstarted(harness: EngineHarness, status: str) -> InvocationId:
    """Returns an invocation that has this status, and two signals."""
    if status == "scheduled":
        invocation = harness.invoke(execute_at_ms=FIRST_MS + 100)
    else:
        harness.invoke(exclusive("k"))
        invocation = harness.invoke(exclusive("k"))
    harness.signal(invocation, 17, b"early")
    harness.signal_by_name(invocation, "go", b"later")
    assert harness.status(invocation) == status
    return invocation


@STATUSES
@pytest.mark.parametrize("version", VERSIONS)
def test_invocation_starts_with_early_signals(status: str, version: int) -> None:
    harness = EngineHarness()
    (partition,) = harness.partitions
    harness.propose(RaiseApplyVersion(version, VERSIONS[version]), partition)
    invocation = unstarted(harness, status)
    if status == "scheduled":
        harness.advance(100)
    else:
        harness.operate(Kill, harness.take_started()[0])
    assert harness.status(invocation) == "invoked"
    signals = ["Signal(#17)", "Signal(go)"] if version >= EARLY_SIGNALS else []
    assert harness.journal(invocation) == ["Input", *signals]
    # A suspension takes the signals into account.
    harness.suspend(invocation, "#17", delivered=1)
    assert harness.status(invocation) == ("invoked" if signals else "suspended")
    harness.check()


@STATUSES
def test_killing_unstarted_invocation_removes_its_signals(status: str) -> None:
    harness = EngineHarness()
    (partition,) = harness.partitions
    harness.propose(RaiseApplyVersion(EARLY_SIGNALS, VERSIONS[EARLY_SIGNALS]), partition)
    invocation = unstarted(harness, status)
    harness.operate(Kill, invocation)
    partition.flush()
    assert not [key for key in partition.tables() if invocation in key]
    harness.check()
