"""Response bodies for connected workers."""

from collections.abc import Iterable

import msgspec

from perdure.admin.api.http.json_types import Count, Time, format_time
from perdure.node.workers.connections import WorkerInfo


class ConnectedWorker(msgspec.Struct, kw_only=True):
    """A connected worker process. `since` is when it connected."""

    id: str
    deployment: str
    machine: str
    pid: Count
    since: Time


def show_worker(worker: WorkerInfo) -> ConnectedWorker:
    """Converts a worker to its API representation."""
    return ConnectedWorker(
        id=worker.id,
        deployment=worker.deployment,
        machine=worker.machine,
        pid=worker.pid,
        since=format_time(worker.since_ms),
    )


def merge_workers(connected_workers: Iterable[ConnectedWorker]) -> list[ConnectedWorker]:
    """Deduplicates workers that are connected to several nodes, and sorts them oldest first."""
    known: dict[str, ConnectedWorker] = {}
    for worker in sorted(connected_workers, key=lambda each: each.since):
        known.setdefault(worker.id, worker)
    return list(known.values())
