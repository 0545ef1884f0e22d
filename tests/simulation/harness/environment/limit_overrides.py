"""Random limits for a simulation: often the real ones, sometimes extremely small ones.

The code must also work if a limit is reached all the time: windows of two records, memtables of a
few rows, one effect per record.
"""

import random
from collections.abc import Generator
from contextlib import contextmanager
from types import ModuleType

from perdure.cluster.log import group_commit, segment_log
from perdure.cluster.protocol import sequencer
from perdure.node.invoker.protocol import effect_batches
from perdure.node.invoker.scheduling import backlog
from perdure.node.partition import outbox_sender, processor, timer_queues, timers

OVERRIDES: tuple[tuple[ModuleType, str, tuple[int, ...]], ...] = (
    (sequencer, "WINDOW_RECORDS_MAX", (1, 2, 16)),
    (sequencer, "WINDOW_BYTES_MAX", (1, 500)),
    (segment_log, "WAITING_PROPOSALS_MAX", (8, 64)),
    (group_commit, "WAL_GROUP_BYTES_MAX", (1, 1000)),
    (processor, "MEMTABLE_FLUSH_INTERVAL_MS", (5, 30, 30)),
    (processor, "MEMTABLE_FLUSH_BYTES", (500, 3_000)),
    (processor, "MEMTABLE_BYTES_MAX", (4_000, 10_000)),
    (effect_batches, "EFFECTS_PER_RECORD_MAX", (1, 2)),
    (effect_batches, "EFFECT_BYTES_PER_RECORD_MAX", (1, 60)),
    (timers, "TIMERS_PER_RECORD_MAX", (1, 2)),
    (timer_queues, "ROOM_WAIT_MS_MAX", (1, 100)),
    (backlog, "BACKLOG_WINDOW_COUNT", (1, 2)),
    (outbox_sender, "_SCAN_COUNT", (1, 2)),
    (outbox_sender, "OUTBOX_WINDOW_COUNT", (1, 2)),
    (outbox_sender, "OUTBOX_TRIM_INTERVAL_MS", (1, 500)),
)


@contextmanager
def drawn(dice: random.Random) -> Generator[None]:
    """Overrides some limits while the block runs."""
    before = [(module, name, getattr(module, name)) for module, name, _ in OVERRIDES]
    before.append((processor, "APPLY_BYTES_PER_ITERATION", processor.APPLY_BYTES_PER_ITERATION))
    try:
        # Uses a generator of its own, so that pinned seeds keep their other choices.
        if random.Random(hash(dice.getstate()[1])).random() < 0.4:
            processor.APPLY_BYTES_PER_ITERATION = 1
        for module, name, extremes in OVERRIDES:
            if dice.random() < 0.4:
                setattr(module, name, dice.choice(extremes))
        yield
    finally:
        for module, name, value in before:
            setattr(module, name, value)
