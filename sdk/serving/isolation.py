"""Starts separate processes for invocations that are suspected of crashing workers.

Such a process is an *isolated worker*. At the server's request, a regular, supervised worker starts
one as a child, and can therefore see the exit status directly. The child connects to the server
like any other worker, but only receives explicitly addressed attempts.
"""

import asyncio
import os
import signal
from collections.abc import Sequence

import msgspec

from perdure.core import limits
from perdure.core.processes.child_process import describe_exit
from perdure.core.processes.release import take_release
from perdure.core.processes.supervisor_link import Report, SupervisorLink
from perdure.core.processes.worker_process import WorkerProcess
from perdure.proto.supervision import IsolatedExit, IsolationRequest, RunningStep
from perdure.sdk.serving.endpoint import Endpoint
from perdure.sdk.steps.running import watch_running
from perdure.web.exchange import Exchange

# An isolated worker exits after it has been idle for this long.
ISOLATED_IDLE_MS = 5_000
# A crash is only blamed on the isolated worker if its parent survives it by this long.
ISOLATED_ALONE_MS = 500


class IsolatedWorkers:
    """Starts and monitors isolated workers, which run as child processes of this worker.

    ``command`` is the ``perdure run`` command line for starting the program.
    """

    def __init__(self, command: Sequence[str]) -> None:
        self._command = command
        self._directory = os.getcwd()  # the program may change it
        self._watchers = dict[WorkerProcess, asyncio.Task[None]]()
        self._is_closing = False

    def on_request(self, exchange: Exchange) -> None:
        """Starts an isolated worker at the server's request.

        The response is sent when that worker exits. The worker keeps running even if the request's
        connection breaks.
        """
        if self._is_closing:
            exchange.respond(503, [], b"")
            return
        asked = msgspec.json.decode(exchange.body, type=IsolationRequest)
        options = ["--isolated", asked.id, asked.deployment, self._directory, "--worker"]
        try:
            worker = WorkerProcess("isolated", {})
            worker.spawn([*self._command, *options], take_release().to_environment())
        except OSError as error:
            _respond(exchange, IsolatedExit(f"couldn't be started: {error}", []))
        else:
            self._watchers[worker] = asyncio.create_task(self._watch(worker, exchange))

    async def aclose(self, stopped: asyncio.Event) -> None:
        """Asks the isolated workers to finish their steps, and waits for the processes to exit.

        There is no time limit until ``stopped`` is set. Setting that event starts the grace period
        for shutdown.
        """
        self._is_closing = True
        if not self._watchers:
            return
        if not stopped.is_set():  # otherwise, it could take the stop for a reload and exit early
            for worker in self._watchers:
                worker.drain()
        terminating = asyncio.create_task(self._terminate_when(stopped))
        await asyncio.wait(self._watchers.values())
        terminating.cancel()

    def reopen(self) -> None:
        self._is_closing = False

    async def _terminate_when(self, stopped: asyncio.Event) -> None:
        await stopped.wait()
        for worker in self._watchers:
            worker.child.signal(signal.SIGTERM)

    async def _watch(self, worker: WorkerProcess, exchange: Exchange) -> None:
        loop, running = asyncio.get_running_loop(), "[]"
        startup = loop.call_later(limits.HANDLER_READY_MS / 1000, worker.child.kill)

        def on_report(report: Report, text: str) -> None:
            nonlocal running
            if report is Report.RUNNING:
                running = text
            elif report is Report.READY:
                startup.cancel()
            elif report is Report.REPLACE:
                worker.drain()
            elif report is Report.STOPPED:  # a stuck thread could keep the process alive
                worker.kill_after(limits.HANDLER_EXIT_MS / 1000)

        worker.on_report = on_report
        code = await worker.watch()
        startup.cancel()
        del self._watchers[worker]
        # Wait briefly: if something is killing all workers, the parent must die before it can blame
        # the invocation.
        await asyncio.sleep(ISOLATED_ALONE_MS / 1000 if code else 0)
        cause = "froze" if worker.was_frozen else f"died with {describe_exit(code)}"
        _respond(
            exchange, IsolatedExit(cause, msgspec.json.decode(running, type=list[RunningStep]))
        )


def _respond(exchange: Exchange, exit: IsolatedExit) -> None:
    exchange.respond(200, [], msgspec.json.encode(exit))


async def serve_isolated(
    endpoint: Endpoint, link: SupervisorLink, connected: asyncio.Event
) -> None:
    """Waits until this isolated worker has been idle for ``ISOLATED_IDLE_MS``.

    Also reports the running steps to the parent process, so that the parent can name them after a
    crash.
    """
    watch_running(lambda steps: link.report(Report.RUNNING, msgspec.json.encode(steps).decode()))
    await connected.wait()
    idle_ms = 0
    while idle_ms < ISOLATED_IDLE_MS:
        await asyncio.sleep(limits.WORKER_POLL_MS / 1000)
        idle_ms = idle_ms + limits.WORKER_POLL_MS if endpoint.is_idle else 0
