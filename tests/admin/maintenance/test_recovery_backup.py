"""A recovery recommends a restore only if that loses fewer records."""

import asyncio
from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.simulation.harness.environment.loop import run
from tests.support.snapshot_generations import FIRST, save_set

from perdure.admin.maintenance.recovery_backup import compare_lsns, compare_with_backup
from perdure.storage.object_store import DirectoryStore


@pytest.mark.parametrize(
    ("surviving", "warns", "is_restore_better"),
    [
        ((20, 20), False, False),
        ((15, 20), True, True),
        ((15, 24), True, True),
        ((15, 25), True, False),
    ],
)
def test_records_are_counted_across_partitions(
    tmp_path: Path, surviving: tuple[int, int], warns: bool, is_restore_better: bool
) -> None:
    document = save_set(DirectoryStore(tmp_path), FIRST, 20)
    members = tuple(replace(document.members[0], partition=number) for number in (0, 1))
    result = compare_lsns(replace(document, members=members), dict(enumerate(surviving)))
    assert (document.name in result.warning) == warns
    assert result.is_restore_better == is_restore_better


def test_hanging_store_does_not_block_a_recovery() -> None:
    class Hanging:
        async def read_newest(self) -> None:
            await asyncio.Event().wait()

    async def main(_) -> None:
        result = await compare_with_backup(None, None, None, Hanging())
        assert "can't be read" in result.warning
        assert not (result.is_restore_better or result.waiting_for)

    run(1, main)
