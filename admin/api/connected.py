"""Processes that connect by themselves, as the admin API shows them. Pure."""

from collections.abc import Iterable

import msgspec

from perdure.admin.api.json_types import Count, Time, format_time
from perdure.node.connected.processes import Process


class ConnectedProcess(msgspec.Struct, kw_only=True):
    """A connected worker, with its location and the time at which it connected."""

    id: str
    deployment: str
    machine: str
    pid: Count
    since: Time


def show_process(process: Process) -> ConnectedProcess:
    """Returns a process as the admin API shows it."""
    return ConnectedProcess(
        id=process.id,
        deployment=process.deployment,
        machine=process.machine,
        pid=process.pid,
        since=format_time(process.since_ms),
    )


def merge_processes(processes: Iterable[ConnectedProcess]) -> list[ConnectedProcess]:
    """Returns each process once, the oldest first: it may be connected to several nodes."""
    known: dict[str, ConnectedProcess] = {}
    for process in sorted(processes, key=lambda each: each.since):
        known.setdefault(process.id, process)
    return list(known.values())
