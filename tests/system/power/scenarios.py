"""The list of scenarios, and the process that runs one of them.

Runs as ``python -m tests.system.power.scenarios FOLDER SCENARIO FILE_SYSTEM CUTS SEED``.
"""

import asyncio
import json
import signal
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import NamedTuple

from tests.system.namespaces.machine import NamespaceError
from tests.system.power import (
    cluster_scenarios,
    fault_scenarios,
    node_scenarios,
    operation_scenarios,
    self_checks,
)
from tests.system.power.disks import FILE_SYSTEMS, Disk
from tests.system.power.run import PowerRun

COUNTS_FILE = "counts.json"
EXIT_UNSUPPORTED = 2


class Scenario(NamedTuple):
    play: Callable[[PowerRun, int], Awaitable[None]]
    # The file systems of a default run, with the number of cuts on each.
    cuts: dict[str, int]


# The self-checks come first, and then the longest scenarios, so that the jobs finish together.
SCENARIOS = {
    "teeth": Scenario(self_checks.teeth, dict.fromkeys(FILE_SYSTEMS, 1)),
    "log-mutant": Scenario(self_checks.log_mutant, {"ext4": 1}),
    "folder-mutant": Scenario(self_checks.folder_mutant, {"ext4": 1}),
    "cluster-load": Scenario(cluster_scenarios.load, {"ext4": 10, "xfs": 7}),
    "cluster-trim": Scenario(cluster_scenarios.trim, {"ext4": 3}),
    "cluster-formation": Scenario(cluster_scenarios.formation, {"ext4": 4}),
    "cluster-growth": Scenario(cluster_scenarios.growth, {"ext4": 5}),
    "cluster-write-errors": Scenario(fault_scenarios.cluster_write_errors, {"ext4": 2}),
    "load": Scenario(
        node_scenarios.load, {"ext4": 30, "ext4-writeback": 20, "xfs": 25, "btrfs": 20}
    ),
    "reuse": Scenario(node_scenarios.reuse, {"ext4": 12, "xfs": 6, "btrfs": 4}),
    "split": Scenario(operation_scenarios.split, {"ext4": 5}),
    "restore": Scenario(operation_scenarios.restore, {"ext4": 6}),
    "upgrade": Scenario(operation_scenarios.upgrade, {"ext4": 6}),
    "first-start": Scenario(operation_scenarios.first_start, {"ext4": 6, "xfs": 4}),
    "write-errors": Scenario(fault_scenarios.write_errors, {"ext4": 7}),
    "backup": Scenario(node_scenarios.backup, {"ext4": 8}),
    "compaction": Scenario(node_scenarios.compaction, {"ext4": 8, "xfs": 6}),
    "metadata": Scenario(node_scenarios.metadata, {"ext4": 10, "xfs": 8, "btrfs": 8}),
    "rollover": Scenario(node_scenarios.rollover, {"ext4": 2}),
    "full-disk": Scenario(fault_scenarios.full_disk, {"ext4": 1}),
}


async def play(run: PowerRun, scenario: Scenario, cuts: int) -> None:
    try:
        await scenario.play(run, cuts)
    finally:
        run.close()
    run.counts["acknowledged requests"] = run.clients.acknowledgements
    (run.folder / COUNTS_FILE).write_text(json.dumps(run.counts))


def main(folder: str, name: str, file_system: str, cuts: str, seed: str) -> int:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the service is stopped
    try:
        run = PowerRun(Path(folder), file_system, int(seed))
        # Only a mount shows whether the kernel supports and permits all of this.
        Disk(run.rack, run.folder / "probe", file_system).unmount()
    except (NamespaceError, OSError) as error:
        print(error)
        return EXIT_UNSUPPORTED
    asyncio.run(play(run, SCENARIOS[name], int(cuts)))
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
