"""Mutations that each remove a rule of fair queueing. The simulation must notice every one."""

from math import inf
from typing import Any, NamedTuple


class Mutation(NamedTuple):
    """An attribute of the product, its replacement, and a seed in which a job then starves."""

    rule: str
    target: str
    replacement: Any
    seed: int


def _nothing(*_: object) -> None:
    pass


MUTATIONS = [
    Mutation(
        "retries take turns with the backlog",
        "node.invoker.invoker.Invoker._can_retry",
        lambda self, queue: self._slots.is_available(queue),
        18,
    ),
    Mutation("a retry frees its session", "node.invoker.invoker.Invoker.is_crowded", _nothing, 1),
    Mutation(
        "a retry queues for a worker from when it is due",
        "node.invoker.session.placement.WorkerPlacement._ready_at_ms",
        lambda _, row: row.spec.created_at_ms,
        2,
    ),
    Mutation(
        "a local retry admits a job", "sdk.runtime.slots.HandlerSlots.note_retry", _nothing, 3
    ),
    Mutation("woken jobs take turns", "engine.pools.queue.PoolTree._alternate", _nothing, 10),
    Mutation(
        "a worker hands over a step that keeps failing",
        "sdk.runtime.retry_delays.POOLED_QUICK_RETRIES_MAX",
        inf,
        4,
    ),
    Mutation(
        "a retry waits for siblings that keep failing",
        "sdk.runtime.retry_delays.POOLED_SIBLING_WAIT_MS_MAX",
        0,
        8963,
    ),
    Mutation(
        "a job that keeps failing leaves its pool",
        "node.invoker.retries.POOLED_QUICK_RETRIES_MAX",
        inf,
        4,
    ),
]
