"""Scenarios that test the tests: the disks must lose data, and the checks must notice."""

import mmap
import os
from collections.abc import Awaitable

from tests.system.power import node_scenarios
from tests.system.power.acknowledgements import Violation
from tests.system.power.disks import Disk
from tests.system.power.drive import Tear
from tests.system.power.run import PowerRun

from perdure.storage.disk import sync_path

_BLOCK_BYTES = 4096
_OLD = b"o" * _BLOCK_BYTES
# A cut can miss a mutant, for example if the tables have just been flushed.
_MUTANT_CUTS_MAX = 20


async def teeth(run: PowerRun, _cuts: int) -> None:
    """Without perdure: synced data survives a cut, and data in either cache is lost."""
    disk = Disk(run.rack, run.folder / "disk", run.file_system)
    synced, unsynced, overwritten = (disk.path / name for name in ("a", "b", "c"))
    for path in (synced, overwritten):
        path.write_bytes(_OLD)
        sync_path(path)
    sync_path(disk.path)
    unsynced.write_bytes(_OLD)
    descriptor = os.open(overwritten, os.O_WRONLY | os.O_DIRECT)  # bypasses only the page cache
    with mmap.mmap(-1, _BLOCK_BYTES) as aligned:
        aligned.write(b"n" * _BLOCK_BYTES)
        os.write(descriptor, aligned)
    os.close(descriptor)

    unflushed_bytes = disk.power_cycle(Tear.NONE, run.dice)

    assert synced.read_bytes() == _OLD, "a synced file was lost"
    assert not unsynced.exists() or not unsynced.read_bytes(), "the page cache survived"
    assert unflushed_bytes >= _BLOCK_BYTES, "the direct write didn't reach the drive's cache"
    assert overwritten.read_bytes() == _OLD, "the drive's cache survived"


async def log_mutant(run: PowerRun, _cuts: int) -> None:
    """The ``load`` scenario must fail if ``Wal.sync`` doesn't sync."""
    await _expect_violation(run, node_scenarios.load(run, _MUTANT_CUTS_MAX, "no-log-sync"))


async def folder_mutant(run: PowerRun, _cuts: int) -> None:
    """The ``metadata`` scenario must fail if ``OsDisk.replace`` doesn't sync the folder."""
    await _expect_violation(run, node_scenarios.metadata(run, _MUTANT_CUTS_MAX, "no-folder-sync"))


async def _expect_violation(run: PowerRun, scenario: Awaitable[None]) -> None:
    try:
        await scenario
    except Violation as violation:
        print(f"as expected, {violation}")
    else:
        raise AssertionError(f"the mutant survived {_MUTANT_CUTS_MAX} cuts")
    run.counts.clear()  # These weren't cuts of the real server.
    run.counts["mutants detected"] = 1
    run.clients.acknowledgements = 0
