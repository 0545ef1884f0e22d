"""A partition remembers whether an at-most-once step has ever started in it."""

import pytest
from tests.engine import entries as e
from tests.engine.engine_harness import harness_at

from perdure.engine.commands.apply_version import RETRY_FACTS
from perdure.engine.tables.timers import HAS_STEP_MARKS
from perdure.proto.step_marks import MARK_BASE, MarkKind, StepMark, encode_mark


@pytest.mark.parametrize("version", [RETRY_FACTS - 1, RETRY_FACTS])
def test_first_mark_is_noted(version: int) -> None:
    harness = harness_at(version)
    id, sequences = harness.invoke(), harness.partitions[0].store.sequences
    harness.effects(id, e.run(1), e.run_result(1, b""), e.run(2))
    assert not sequences.get(HAS_STEP_MARKS)
    mark = encode_mark(StepMark(MarkKind.STARTED, "run", "token", 0))
    harness.effects(id, e.run_result(MARK_BASE + 2, mark))
    assert bool(sequences.get(HAS_STEP_MARKS)) == (version >= RETRY_FACTS)
