"""Worker subprocesses for a node that is started with a program, as in ``perdure up shop.py``.

Handlers run in separate processes, so neither a crash in user code nor a blocked event loop affects
the engine. The node supervises these workers, and they connect to its Unix socket.
"""

import os
import socket
import sys
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import msgspec

from perdure.core.clock import Clock
from perdure.core.errors import PerdureError
from perdure.core.processes import hash_seed
from perdure.core.processes.record_frames import request_frames
from perdure.core.processes.worker_group import WorkerGroup
from perdure.core.processes.worker_options import WorkerOptions
from perdure.core.processes.worker_process import Show, WorkerFailed, WorkerProcess

if TYPE_CHECKING:
    from perdure.node.workers.connections import ConnectedWorkers, WorkerInfo
    from perdure.server.node import Node

PROCESSES_MAX = 4
"""Caps the default number of workers, since each may open its own database connections."""


class ProgramNeverLoaded(Exception):
    """Stops a node whose worker has exited before any service was ever registered."""


class HandlerOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Specifies which user program a node runs in its worker subprocesses, and how to run it."""

    program: str
    # The number of workers. The default is one per CPU, up to ``PROCESSES_MAX``.
    count: int | None = None
    worker: WorkerOptions = WorkerOptions()
    # Whether the program takes over services that belong to others.
    replaces: bool = False
    # Whether to stop with ``ProgramNeverLoaded``, rather than keep restarting the workers.
    must_load: bool = False
    show: Show
    # Whether ``show`` expects log records in frames. See ``record_frames``.
    wants_frames: bool = False
    # Called with the program's service names once they are ready for calls.
    on_connected: Callable[[Sequence[str]], None]

    @property
    def process_count(self) -> int:
        return self.count or min(_usable_cpus(), PROCESSES_MAX)


def _usable_cpus() -> int:
    if sys.platform == "linux":  # CPU affinity may restrict the process to fewer CPUs.
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


class LocalWorkers:
    """Tracks a node's worker subprocesses and whether they have connected to it.

    This object is created before the node, so that the readiness check can fail until a worker has
    connected.
    """

    def __init__(self, options: HandlerOptions) -> None:
        self.options = options
        # Both are None until the node has started, because the workers need its socket.
        self.group: WorkerGroup | None = None
        self._connected: ConnectedWorkers | None = None

    def start(self, group: WorkerGroup, connected: "ConnectedWorkers") -> None:
        """Launches the processes in ``group``.

        ``connected`` is the node's table of connected workers, which shows when they are up.
        """
        self.group, self._connected = group, connected
        group.start()

    def owns(self, process: "WorkerInfo") -> bool:
        """Returns whether a connected process is one of these workers."""
        pids = (worker.child.pid for worker in self.group.workers) if self.group else ()
        return not process.is_relayed and process.pid in pids

    def missing_reason(self) -> str:
        """Returns a status message that explains why no local worker is connected to the node.

        Returns an empty string if at least one is connected.
        """
        if self.group is None or self._connected is None:
            return "the program is not running yet"
        if any(map(self.owns, self._connected.all())):
            return ""
        reason = self.group.last_failure or "they are starting"
        return f"the handlers of {self.options.program} are not connected yet: {reason}"


def start_local_workers(
    node: "Node", workers: LocalWorkers, clock: Clock, fail: Callable[[Exception], None]
) -> None:
    """Launches the user's program in ``perdure run`` subprocesses that connect to ``node``.

    The node must already be running, because the workers need its Unix socket.
    """
    from perdure.node.workers.crash_loops import summarize_failure  # only nodes with workers

    options = workers.options
    command = [sys.executable, "-P", "-m", "perdure", "run", options.program]
    command += ["--connect", f"unix:{node.socket_path()}", *options.worker.to_arguments()]
    command += ["--replace"] * options.replaces
    group = WorkerGroup(
        [*command, "--beside", "--worker"],
        options.process_count,
        options.worker.grace_s,
        clock,
        outputs={1: options.show, 2: options.show},
        env={"PYTHONUNBUFFERED": "1", **(request_frames() if options.wants_frames else {})},
        program=options.program,
    )
    programs = node.programs.processes

    def on_new(process: "WorkerInfo") -> None:
        if workers.owns(process):
            deployment = node.components.registry.registry.deployments[process.deployment]
            options.on_connected(sorted(deployment.services))

    def on_crash(worker: WorkerProcess) -> bool:
        if options.must_load and not node.components.registry.registry.deployments:
            fail(ProgramNeverLoaded())
            return False
        cause = summarize_failure(worker.describe_failure())
        programs.crash_loops.on_exit(worker.name, socket.gethostname(), cause, clock.now_ms())
        return True

    async def fetch_environment() -> dict[str, str]:
        try:
            return hash_seed.to_environment(await node.programs.hash_seed.load())
        except PerdureError as error:
            raise WorkerFailed(f"the hash seed is unavailable: {error}") from error

    if not hash_seed.is_set_by_user():
        group.fetch_environment = fetch_environment
    programs.on_new = on_new
    group.on_crash = on_crash
    group.data_directory = node.config.base_dir
    group.hold_offer = node.programs.standbys.hold
    workers.start(group, programs)
