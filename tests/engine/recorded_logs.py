"""Logs of random histories and of tests, with the tables that a release has made of them.

``python -m tests.engine.recorded_logs NAME`` records some with the present code.
"""

import lzma
import random
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import product
from pathlib import Path
from unittest.mock import patch

import msgspec
import pytest
from hypothesis import is_hypothesis_test
from tests.engine import (
    test_attempt_history,
    test_cancellation,
    test_chunked_state,
    test_coalescing,
    test_code_moves,
    test_deadlines,
    test_erasure,
    test_hooks,
    test_host_queues,
    test_labels,
    test_objects,
    test_pool_order,
    test_pools,
    test_pools_random,
    test_reruns,
    test_schedules,
    test_shared_calls,
    test_shared_pools,
    test_sources,
    test_streams,
    test_unique,
)
from tests.engine.engine_harness import EngineHarness, Logged, Partition
from tests.engine.test_replay import Attempt, Choice, Operate, Step, Submit, Wait, play

from perdure.engine.commands.apply_version import APPLY_VERSION, VERSIONS
from perdure.engine.commands.commands import RaiseApplyVersion
from perdure.engine.tables.meta import META_KEY
from perdure.storage.memory import MemoryStore

FOLDER = Path(__file__).parent / "data"
_SUFFIX = ".msgpack.xz"
_HISTORIES = 10
_STEPS = 120
_SEEDS = 3
"""So many histories are recorded of each test that plays random ones."""
_MODULES = (
    test_attempt_history,
    test_cancellation,
    test_code_moves,
    test_chunked_state,
    test_reruns,
    test_deadlines,
    test_erasure,
    test_coalescing,
    test_hooks,
    test_host_queues,
    test_labels,
    test_objects,
    test_pool_order,
    test_pools,
    test_pools_random,
    test_schedules,
    test_shared_calls,
    test_shared_pools,
    test_sources,
    test_streams,
    test_unique,
)


class RecordedLog(msgspec.Struct, array_like=True):
    """The log of a partition, and the rows of its tables after the last record.

    ``records``: time, command, and the partition and sequence of its origin. ``deleted``: the last
    values of rows that some record has left, and a later one has deleted. Older releases have not
    recorded them.
    """

    partition: int
    partition_count: int
    records: list[tuple[int, bytes, tuple[int, int] | None]]
    rows: list[tuple[bytes, bytes]]
    deleted: list[tuple[bytes, bytes]] | None = None


class WitnessStore(MemoryStore):
    """Remembers the last value of each row, also if the row is deleted."""

    def __init__(self) -> None:
        super().__init__()
        self.written: dict[bytes, bytes] = {}

    def commit(
        self,
        cleared: Sequence[tuple[bytes, bytes]],
        deleted: Sequence[bytes],
        written: Sequence[tuple[bytes, bytes]],
        may_pack: bool = False,
    ) -> None:
        self.written.update(written)
        super().commit(cleared, deleted, written)


def names() -> list[str]:
    """Returns the releases or commits that have recorded logs."""
    return sorted(path.name.removesuffix(_SUFFIX) for path in FOLDER.glob(f"*{_SUFFIX}"))


def read(name: str) -> list[RecordedLog]:
    """Returns the logs that a release has recorded."""
    content = lzma.decompress((FOLDER / f"{name}{_SUFFIX}").read_bytes())
    return msgspec.msgpack.decode(content, type=list[RecordedLog])


def apply_again(
    partition: int, partition_count: int, log: Iterable[Logged]
) -> tuple[dict[bytes, bytes], dict[bytes, bytes]]:
    """Applies a log. Returns the rows after it, and the last values of those that were deleted.

    The row with the metadata isn't there, because it depends on the release.
    """
    store = WitnessStore()
    copy = Partition(partition, partition_count, store)
    for record in log:
        copy.apply(record)
        copy.flush()
    rows = copy.tables()
    deleted = {key: row for key, row in store.written.items() if key not in rows}
    del rows[META_KEY]
    return rows, deleted


def record_history(seed: int) -> list[RecordedLog]:
    """Plays a random history, and returns the log of each partition."""
    dice = random.Random(seed)
    harness = EngineHarness(dice.randint(1, 3))
    _begin_latest(harness)
    play(harness, [_draw_step(dice) for _ in range(_STEPS)])
    return [_recorded(partition) for partition in harness.partitions]


def record_tests() -> list[RecordedLog]:
    """Runs the tests of ``_MODULES``, and returns the logs of all partitions that they make.

    A module that tests what began with a later apply version belongs there.
    """
    made: list[EngineHarness] = []
    begin = EngineHarness.__post_init__

    def begin_recorded(harness: EngineHarness) -> None:
        begin(harness)
        _begin_latest(harness)
        made.append(harness)

    with (
        patch.object(EngineHarness, "__post_init__", begin_recorded),
        patch.object(EngineHarness, "check"),
    ):
        for case in _cases():
            case()
    return [_recorded(partition) for harness in made for partition in harness.partitions]


def _begin_latest(harness: EngineHarness) -> None:
    for partition in harness.partitions:
        harness.propose(RaiseApplyVersion(APPLY_VERSION, VERSIONS[APPLY_VERSION]), partition)


def _cases() -> Iterator[Callable[[], None]]:
    """Returns the quick tests, once for each combination of their parameters.

    Those of Hypothesis are left out: they would play other histories each time.
    """
    for name, test in (item for module in _MODULES for item in vars(module).items()):
        if not name.startswith("test_") or not callable(test):
            continue
        marks = getattr(test, "pytestmark", ())
        if is_hypothesis_test(test) or any(mark.name == "slow" for mark in marks):
            continue
        for chosen in product(*map(_values, marks)):
            arguments: dict[str, object] = {}
            for mark, values in zip(marks, chosen, strict=True):
                names = mark.args[0]
                is_one = isinstance(names, str)
                arguments.update({names: values} if is_one else zip(names, values, strict=True))
            yield partial(test, **arguments)


def _values(mark: pytest.Mark) -> Sequence[object]:
    names, values = mark.args
    found: Sequence[object] = values[:_SEEDS] if names == "seed" else values
    return found


def _recorded(partition: Partition) -> RecordedLog:
    rows, deleted = apply_again(partition.number, partition.count, partition.log)
    return RecordedLog(
        partition.number,
        partition.count,
        [
            (
                item.now_ms,
                item.payload,
                (item.origin.partition, item.origin.sequence) if item.origin else None,
            )
            for item in partition.log
        ],
        sorted(rows.items()),
        sorted(deleted.items()),
    )


def _draw_step(dice: random.Random) -> Step:
    def choice() -> Choice:
        return dice.randint(0, 20), dice.randint(0, 9), dice.randint(1, 9)

    match dice.randrange(4):
        case 0:
            return Submit(choice())
        case 1:
            return Attempt(tuple(choice() for _ in range(dice.randint(1, 4))))
        case 2:
            return Operate(choice())
        case _:
            return Wait(dice.randint(0, 2000))


if __name__ == "__main__":
    logs = [log for seed in range(_HISTORIES) for log in record_history(seed)] + record_tests()
    FOLDER.mkdir(exist_ok=True)
    path = FOLDER / f"{sys.argv[1]}{_SUFFIX}"
    path.write_bytes(lzma.compress(msgspec.msgpack.encode(logs), preset=9 | lzma.PRESET_EXTREME))
    print(f"{path}: {len(logs)} logs")
