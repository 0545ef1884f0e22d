"""How long the idempotency key of a signal is remembered."""

import pytest
from tests.engine import entries as e
from tests.engine.engine_harness import EngineHarness
from tests.engine.lifecycle_steps import continuation, rerun

from perdure.core.ids import InvocationId
from perdure.core.limits import SIGNAL_AUTOMATIC_KEY_MS
from perdure.engine.commands.actions import OperatorResult, Outcome
from perdure.engine.commands.apply_version import SIGNAL_KEY_LIFETIMES, VERSIONS
from perdure.engine.commands.commands import RaiseApplyVersion, SignalOnce
from perdure.node.ingress.awakeables import make_signal


def upgraded(version: int = SIGNAL_KEY_LIFETIMES) -> EngineHarness:
    harness = EngineHarness()
    harness.propose(RaiseApplyVersion(version, VERSIONS[version]), harness.partitions[0])
    return harness


def send(
    harness: EngineHarness, id: InvocationId, key: bytes, is_automatic: bool = False
) -> Outcome:
    command = SignalOnce(make_signal(id, "go", True, b""), key, is_automatic)
    return harness.propose(command, harness.partitions[0])


def is_delivered(harness: EngineHarness, id: InvocationId, key: bytes, **options: bool) -> bool:
    length = len(harness.journal(id))
    assert send(harness, id, key, **options) is OperatorResult.DONE
    return len(harness.journal(id)) > length


@pytest.mark.parametrize("is_automatic", [False, True])
def test_key_lasts_from_before_the_start_until_the_retention_ends(is_automatic: bool) -> None:
    harness = upgraded()
    id = harness.invoke(execute_at_ms=harness.now_ms + 1000)
    send(harness, id, b"a", is_automatic)
    harness.advance(1000)
    harness.end(id, continuation())
    assert harness.journal(id).count("Signal(go)") == 1
    assert not is_delivered(harness, id, b"a")
    harness.end(id, e.output())
    assert send(harness, id, b"a") is OperatorResult.DONE
    assert send(harness, id, b"b") is OperatorResult.COMPLETED
    harness.advance(2 * e.DAY_MS)
    assert send(harness, id, b"a") is OperatorResult.NOT_FOUND
    assert harness.partitions[0].store.calls.is_empty(id)


@pytest.mark.parametrize("version", [SIGNAL_KEY_LIFETIMES - 1, SIGNAL_KEY_LIFETIMES])
def test_signal_that_a_rerun_discards_can_be_sent_again(version: int) -> None:
    harness = upgraded(version)
    id = harness.invoke(e.workflow("k"))
    send(harness, id, b"kept")
    harness.effects(id, e.sleep(1, harness.now_ms + 1000))
    send(harness, id, b"discarded")
    harness.end(id, e.output())
    rerun(harness, id, 2)
    assert not is_delivered(harness, id, b"kept")
    assert is_delivered(harness, id, b"discarded") == (version == SIGNAL_KEY_LIFETIMES)
    assert not is_delivered(harness, id, b"discarded")


def test_automatic_keys_do_not_accumulate() -> None:
    harness = upgraded()
    id, row_counts = harness.invoke(), []
    send(harness, id, b"chosen")
    for number in range(8):
        harness.advance(SIGNAL_AUTOMATIC_KEY_MS // 2)
        assert is_delivered(harness, id, b"%d" % number, is_automatic=True)
        row_counts.append(len(harness.partitions[0].store.calls.scan(id)))
    assert row_counts[-1] == row_counts[1]
    assert not any(is_delivered(harness, id, key) for key in (b"chosen", b"6", b"7"))
