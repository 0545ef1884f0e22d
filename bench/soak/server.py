"""``python -m bench.soak.server``: the ``perdure`` command, with short timers for deleting backups.

These timers normally last up to a day, so a soak would end before its bucket stopped growing. They
aren't settings, because short ones could delete a large snapshot while a node is reading it.
"""

from importlib import import_module

from perdure.__main__ import main

TIMERS_MS = {
    ("sets.writer", "SNAPSHOT_GRACE_MS"): 60_000,
    ("sets.writer", "SNAPSHOT_PRUNE_MS"): 30_000,
    ("policy", "SNAPSHOT_ORPHAN_MS"): 240_000,
    ("scheduler", "OBJECT_STORE_TEST_MS"): 120_000,  # also how often orphans are collected
}

if __name__ == "__main__":
    for (module, name), value in TIMERS_MS.items():
        setattr(import_module(f"perdure.node.snapshots.{module}"), name, value)
    main()
