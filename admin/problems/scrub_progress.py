"""The progress of scrubs, which remove erased data from a node's tables, log and snapshots.

This module estimates when a scrub will finish, and detects scrubs that are failing or overdue.
"""

from perdure.admin.problems.node_components import NodeComponents
from perdure.cluster.protocol.trim_policy import DurabilityMode
from perdure.core.durations import format_duration
from perdure.core.limits import SCRUB_DELAY_MS, SCRUB_PAUSE_MS_MAX
from perdure.node.upkeep.scrubber import ScrubTarget

# A scrub that takes this much longer than estimated is reported as a problem.
SCRUB_OVERDUE_MS = 3_600_000


_CAUSES: dict[ScrubTarget, str] = {
    "tables": "they haven't been rewritten",
    "log": "it hasn't been trimmed",
    "snapshots": "they haven't been replaced",
}


def estimate_wait_ms(
    node: NodeComponents, scrub_target: ScrubTarget, *, is_forced: bool = False
) -> int | None:
    """Estimates how long erased data remains in ``scrub_target`` after its scrub becomes due.

    The delay comes from waiting for old snapshots to be replaced and for the log to be trimmed. A
    forced scrub skips these waits. Returns None if the current configuration never removes the data
    automatically.
    """
    if scrub_target == "tables" or (scrub_target == "log" and not node.config.is_clustered):
        return 0
    # Imported here, so that a node without snapshots doesn't load the object stores at startup.
    from perdure.node.runtime.snapshot_setup import trim_policy

    policy = trim_policy(node.config)
    if scrub_target == "log" and policy.mode is DurabilityMode.NONE:
        return None
    if is_forced:
        return 0
    wait_ms = policy.delay_ms if scrub_target == "log" else 0
    if node.snapshotter is None:
        return wait_ms
    if (interval_ms := node.snapshotter.interval_ms) is None:
        return None
    return wait_ms + (node.snapshotter.retain + 1) * (interval_ms + SCRUB_PAUSE_MS_MAX)


def find_stuck_scrubs(node: NodeComponents) -> dict[ScrubTarget, str]:
    """Finds scrubs that are failing to remove erased data, or are long overdue.

    The result maps the target of each such scrub (the tables, log or snapshots) to an explanation.
    """
    overdue = dict[ScrubTarget, str]()
    for scrub_target, began_ms in node.scrubber.began_ms.items():
        wait_ms = estimate_wait_ms(node, scrub_target)
        limit_ms = SCRUB_DELAY_MS if wait_ms is None else wait_ms + SCRUB_OVERDUE_MS
        if node.runtime.clock.now_ms() - began_ms > limit_ms:
            overdue[scrub_target] = f"{_CAUSES[scrub_target]} within {format_duration(limit_ms)}"
    return overdue | node.scrubber.failing
