"""The entry point of a node's process, which runs until a stop signal or a fatal error.

A failed log write or a bug in a background task terminates the process with exit code 1. This is
safe because all acknowledged work is in the log, which is replayed on the next start.
"""

import asyncio
import signal
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import uvloop

from perdure.core import structured_logging
from perdure.core.clock import SystemClock
from perdure.core.errors import NodeReplaced, PerdureError
from perdure.core.limits import REPEATED_SIGNAL_MS
from perdure.core.output_queue import flush_output, queue_stderr
from perdure.core.processes.own_release import restart
from perdure.core.task_supervisor import RestartRequested, Supervisor
from perdure.node.config.logging_setup import start_logging
from perdure.node.config.model import Config
from perdure.node.process_setup import (
    HeapTrimmer,
    explain_start_failure,
    on_unhandled_exception,
    set_up_process,
    tune_garbage_collection,
)
from perdure.server.host_process import HostProcess
from perdure.server.listeners import HttpListeners
from perdure.server.local_workers import (
    HandlerOptions,
    LocalWorkers,
    ProgramNeverLoaded,
    start_local_workers,
)
from perdure.server.node import Node
from perdure.server.process_signals import handle_report_signals, stop_signals
from perdure.server.ready_info import EXIT_NO_PROGRAM, EXIT_REMOVED, ReadyInfo
from perdure.web.codec_selection import load_native_codec

if TYPE_CHECKING:  # only machines with several engine processes load it
    from perdure.server.joint_stop import JointStop
    from perdure.server.machine_status import MachineStatus

log = structured_logging.logger("node")


def run(
    config: Config,
    on_ready: Callable[[ReadyInfo], None] | None = None,
    *,
    sibling_sockets: tuple[Path, ...] = (),
    machine: "MachineStatus | None" = None,
    joint_stop: "JointStop | None" = None,
    handlers: HandlerOptions | None = None,
) -> int:
    """Runs a node until a stop signal or a fatal error, and returns the exit code.

    If the node requests a restart, the process re-executes itself instead of returning. In one of
    several engine processes, this returns 1 and leaves the restart to the supervisor.

    Args:
        sibling_sockets: The admin sockets of the other engine processes that share the ports.
        machine: The status of those processes, if they belong to a multi-machine cluster.
        joint_stop: Coordinates the shutdown of those processes, on a standalone machine.
        handlers: A program whose workers should run alongside the node.

    Raises:
        PerdureError: The node can't start.
    """
    queue_stderr()
    start_logging(config)
    set_up_process()
    load_native_codec()
    tune_garbage_collection()
    code = uvloop.run(
        _run_until_stopped(config, on_ready, sibling_sockets, handlers, machine, joint_stop)
    )
    if code is None and not sibling_sockets and machine is None:
        flush_output()
        restart()
    return 1 if code is None else code  # an engine process is restarted by its supervisor


async def _run_until_stopped(
    config: Config,
    on_ready: Callable[[ReadyInfo], None] | None,
    siblings: tuple[Path, ...],
    handlers: HandlerOptions | None = None,
    machine: "MachineStatus | None" = None,
    joint_stop: "JointStop | None" = None,
) -> int | None:
    """Runs the node until it stops. Returns the exit code, or None if it should be restarted."""
    loop = asyncio.get_running_loop()
    supervisor = Supervisor()
    loop.set_exception_handler(partial(on_unhandled_exception, supervisor))
    # Install the handlers first, so that a signal during startup also causes a clean exit.
    stopped = asyncio.Event()
    stopping = stop_signals()
    for number in stopping:
        loop.add_signal_handler(number, stopped.set)
    handle_report_signals(loop, config)
    signalled = asyncio.ensure_future(stopped.wait())
    clock = SystemClock()
    listeners = HttpListeners(config, clock, is_shared=bool(siblings))
    host = HostProcess(
        clock, listeners=listeners, sibling_sockets=siblings, machine=machine, joint_stop=joint_stop
    )
    workers = LocalWorkers(handlers) if handlers is not None else None
    node = Node(config, supervisor, host, workers)
    failed = asyncio.ensure_future(supervisor.wait_failed())
    info = await _start_unless_stopped(node, signalled, failed)
    if info is not None:
        tune_garbage_collection()
        HeapTrimmer().start(loop)
        if on_ready is not None:
            on_ready(info)
        if workers is not None:
            start_local_workers(node, workers, clock, supervisor.fail)
        await asyncio.wait((failed, signalled), return_when=asyncio.FIRST_COMPLETED)
    failure = failed.result() if failed.done() else None
    if isinstance(failure, NodeReplaced) and failure.is_planned:
        log.info("node.removed", reason=failure.message)
    elif isinstance(failure, RestartRequested):
        log.warning("node.restarting", reason=str(failure))
        if info is not None:
            node.end_drain()  # Pending calls can't finish before the restart.
    elif failure is not None:
        signalled.cancel()
        return await _stop_after_failure(node, failure)
    failed.cancel()
    signalled.cancel()
    if info is not None:
        _handle_repeated_signals(node, stopping)
    await node.stop(is_clean=info is not None)
    await supervisor.aclose()
    log.info("node.stopped")
    # A script that goes on to release the disk sees only the exit code.
    code = 1 if node.has_left_backup_incomplete else 0
    if isinstance(failure, RestartRequested):
        return code if stopped.is_set() else None
    return EXIT_REMOVED if failure is not None and machine is not None else code


async def _stop_after_failure(node: Node, failure: BaseException) -> int:
    never_loaded = isinstance(failure, ProgramNeverLoaded)  # the worker has printed the reason
    if not never_loaded:
        log.error("node.failed", cause=failure)
    await node.stop(is_clean=False)
    return EXIT_NO_PROGRAM if never_loaded else 1


def _handle_repeated_signals(node: Node, stopping: list[signal.Signals]) -> None:
    loop = asyncio.get_running_loop()
    for number in stopping:  # A second signal skips the wait for pending calls.
        loop.add_signal_handler(number, node.end_drain)
        if node.worker_group is not None:  # It also kills workers, unless it is a duplicate.
            delay_s = REPEATED_SIGNAL_MS / 1000
            loop.call_later(delay_s, loop.add_signal_handler, number, node.end_grace)


async def _start_unless_stopped(
    node: Node, signalled: "asyncio.Task[Any]", failed: "asyncio.Task[BaseException]"
) -> ReadyInfo | None:
    """Starts the node, or returns None if a signal or a failed task interrupts startup."""
    start = asyncio.ensure_future(node.start())
    await asyncio.wait((start, signalled, failed), return_when=asyncio.FIRST_COMPLETED)
    if not start.done():
        node.cancel_start()
        # Also stop waiting on a failure, since startup would hang if it needs the failed task.
        await asyncio.wait((start, failed), return_when=asyncio.FIRST_COMPLETED)
        start.cancel()
    try:
        await asyncio.wait((start,))
        return None if start.cancelled() else start.result()
    except PerdureError:
        await node.stop(is_clean=False)
        raise
    except OSError as error:
        await node.stop(is_clean=False)
        explained = explain_start_failure(error, node.config.base_dir)
        if explained is None:
            raise
        raise explained from error
