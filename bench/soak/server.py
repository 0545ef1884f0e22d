"""``python -m bench.soak.server``: the ``perdure`` command, adapted for a soak.

It reports its heap after each full garbage collection, and has short timers for deleting backups.
These timers normally last up to a day, so a soak would end before its bucket stopped growing. They
aren't settings, because short ones could delete a large snapshot while a node is reading it.
"""

import os
from importlib import import_module
from pathlib import Path

from bench.soak.heap import FOLDER_VARIABLE, write_heap
from perdure.__main__ import main
from perdure.node.process_setup import HeapTrimmer

TIMERS_MS = {
    ("sets.writer", "SNAPSHOT_GRACE_MS"): 60_000,
    ("sets.writer", "SNAPSHOT_PRUNE_MS"): 30_000,
    ("policy", "SNAPSHOT_ORPHAN_MS"): 240_000,
    ("scheduler", "OBJECT_STORE_TEST_MS"): 120_000,  # also how often orphans are collected
}

_collect = HeapTrimmer.collect


def _collect_and_report(trimmer: HeapTrimmer) -> None:
    _collect(trimmer)
    write_heap(Path(os.environ[FOLDER_VARIABLE]))


if __name__ == "__main__":
    HeapTrimmer.collect = _collect_and_report
    for (module, name), value in TIMERS_MS.items():
        setattr(import_module(f"perdure.node.snapshots.{module}"), name, value)
    main()
