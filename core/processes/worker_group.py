"""Keeps a fixed number of workers running, for ``perdure up FILE`` and ``perdure run``.

Each name, such as ``handlers-1``, has one *current* worker, which is restarted if it exits. To
replace a worker gracefully, the group starts a candidate, waits until that is ready, makes it the
current one, and tells its predecessor to drain. A reload may keep the old code for a rollback.
"""

import asyncio
import signal
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from perdure.core import limits
from perdure.core.clock import Clock
from perdure.core.processes.kept_versions import KeptVersions, StandbyOffer
from perdure.core.processes.links import find_links
from perdure.core.processes.release import Release
from perdure.core.processes.start_cause import StartCause
from perdure.core.processes.supervisor_link import Report
from perdure.core.processes.worker_process import Show, WorkerFailed, WorkerProcess
from perdure.core.retry import RestartBackoff
from perdure.core.structured_logging import logger

log = logger("handlers")

# The backoff for restarting a worker that has exited.
HANDLER_RESTART_MS_INITIAL = 200
HANDLER_RESTART_MS_MAX = 30_000
# Recycling waits while a worker has this many predecessors that are still draining. Otherwise a low
# limit and long steps would lead to one process per step.
HANDLER_DRAINING_MAX = 4

_READY_S = limits.HANDLER_READY_MS / 1000
_backoff = partial(RestartBackoff, HANDLER_RESTART_MS_INITIAL, HANDLER_RESTART_MS_MAX)


class Reloaded(msgspec.Struct, kw_only=True):
    """The process IDs of the new workers, and of the old ones, by what they do next."""

    started: list[int] = []
    draining: list[int] = []
    standing_by: list[int] = []
    # The deployments that the new workers have registered as.
    deployments: list[str] = []

    def extend(self, other: "Reloaded") -> None:
        self.started += other.started
        self.draining += other.draining
        self.standing_by += other.standing_by
        self.deployments = sorted({*self.deployments, *other.deployments})


class WorkerGroup:
    """Keeps ``count`` worker processes running, restarting or replacing them as needed.

    Each worker runs ``command``. ``outputs`` maps the file descriptors to capture (1, 2 or both) to
    callbacks that receive the workers' output. ``program`` is the file or module that the command
    loads. Restarted and recycled workers stay on its deployed ``Release``.
    """

    def __init__(
        self,
        command: Sequence[str],
        count: int,
        grace_s: float,
        clock: Clock,
        outputs: Mapping[int, Show],
        env: Mapping[str, str] | None = None,
        program: str = "",
    ) -> None:
        self.has_started = False
        """Set by ``perdure run`` once all workers have become ready."""
        self.last_failure = ""
        """Why a current worker last exited or failed to start."""
        self.reload_failure = ""
        """Why the last reload failed, unless it succeeded."""
        self.on_crash: Callable[[WorkerProcess], bool] = lambda _: True
        """Called when a current worker has exited. Returns whether to restart it."""
        self.fetch_environment: Callable[[], Awaitable[Mapping[str, str]]] = _no_variables
        """Returns extra environment variables for the next worker, or raises ``WorkerFailed``."""
        self.hold_offer: Callable[[StandbyOffer], Awaitable[str]] | None = None
        """Offers the kept versions to the server. Returns the one to restore, or "" if none yet."""
        self.shares_stdin = False
        """Set this to let the next worker inherit stdin, as debuggers need. It is then reset."""
        self.links = find_links(program)
        """The symlinks through which the supervisor was started."""
        self.data_directory: Path | None = None
        """The node's data, which a reload mustn't leave behind in an old release."""
        self._command, self._env, self._outputs = command, env or {}, outputs
        self._program = program
        self._deployed: Release | None = None  # None until a current worker has become ready
        self._grace_s = grace_s
        self._clock = clock
        self._backoffs = {f"handlers-{number + 1}": _backoff() for number in range(count)}
        self._current = dict[str, WorkerProcess]()
        self._deployments = dict[str, str]()  # by name, of the last current worker that registered
        self._kept = KeptVersions(self._dismiss)
        self._on_disk = ""  # the deployment that a rollback has replaced, until the next reload
        self._runs_deleted_code = False  # A restart would load that deployment again.
        self._restarts = dict[str, asyncio.Task[None]]()
        self._watchers = dict[WorkerProcess, asyncio.Task[None]]()  # One per live worker.
        self._recyclers = dict[WorkerProcess, asyncio.Task[None]]()
        self._changed = asyncio.Event()
        self._reloading = asyncio.Lock()
        self._offering: asyncio.Task[None] | None = None
        self._is_stopping = False

    @property
    def workers(self) -> list[WorkerProcess]:
        """All live workers, including those that are starting or draining."""
        return [*self._watchers]

    @property
    def serving(self) -> list[WorkerProcess]:
        """The workers that are ready for new work, as opposed to starting or draining."""
        return [worker for worker in self._current.values() if worker.is_ready]

    def fork_first(self) -> int | None:
        """Starts the first worker by forking, which saves launching another interpreter.

        Call this before creating an event loop. Returns None in the parent. In the child, it
        returns the file descriptor to pass to ``SupervisorLink``.
        """
        with suppress(OSError):  # ``start`` retries
            if Release.follow_links(self._program).locations:  # a fork would import through them
                self.shares_stdin = True
                return None
            worker = WorkerProcess(next(iter(self._backoffs)), self._outputs)
            if (channel := worker.fork()) is not None:
                return channel
            self._current[worker.name] = worker
        return None

    def start(self) -> None:
        """Starts the workers, without waiting for them."""
        for name in self._backoffs:
            if name in self._current:
                self._adopt(self._current[name], Release())
            else:
                self._restarts[name] = asyncio.create_task(self._restart(name, 0))

    async def wait_until(self, condition: Callable[[], object]) -> None:
        """Waits until ``condition`` is true, checking it whenever a worker's state changes."""
        while not condition():
            await self._changed.wait()

    async def reload(self, timeout_s: float, keep_s: float = 0) -> Reloaded:
        """Replaces all workers gracefully, and keeps the old ones on standby for ``keep_s``.

        If the reload fails or is cancelled, the old workers keep serving.

        Raises:
            WorkerFailed: A new worker failed to become ready.
        """
        async with self._reloading:
            try:
                if refusal := self.links.explain_refusal(self.data_directory):
                    raise WorkerFailed(refusal)
                started = await self._replace(
                    [*self._backoffs],
                    timeout_s,
                    None,
                    StartCause.RELOAD,
                    partial(self._keep, keep_s),
                )
            except WorkerFailed as error:
                self.reload_failure = str(error)
                log.error("handlers.reload.failed", reason=error)
                raise
        self.reload_failure, self._on_disk, self._runs_deleted_code = "", "", False
        if self._offering is None and self.hold_offer is not None:
            self._offering = asyncio.create_task(self._await_rollbacks(self.hold_offer))
        self._notify()
        log.report("handlers.reloaded", workers=len(started))
        old = [each for each in self._watchers if each.is_ready and each not in started]
        return Reloaded(
            started=[each.child.pid for each in started],
            draining=[each.child.pid for each in old if each not in self._kept],
            standing_by=[each.child.pid for each in old if each in self._kept],
            deployments=sorted({each.deployment for each in started} - {""}),
        )

    def kill_all(self) -> None:
        """Kills all workers immediately, which also ends any wait in ``stop``."""
        for worker in self._watchers:
            worker.child.kill()

    async def stop(self) -> None:
        """Stops all workers, including draining ones, and waits for them to exit.

        Running steps have until the end of the grace period to finish.
        """
        self._is_stopping = True
        self._notify()
        for restart in self._restarts.values():
            restart.cancel()
        for task in filter(None, [*self._recyclers.values(), self._offering]):
            task.cancel()
        for worker in self._watchers:
            self._terminate(worker)
        await self.wait_until(lambda: not self._watchers)

    # --- Starting and restarting ------------------------------------------------------------------

    def _find_deployed(self) -> Release | None:
        """Returns the release for restarts, or None if they have to follow the links."""
        if self._deployed is not None and self._deployed.is_deleted:
            self._deployed = None
            log.warning("handlers.release.deleted")
        return self._deployed

    def _spawn(
        self, name: str, variables: Mapping[str, str], release: Release, cause: StartCause
    ) -> WorkerProcess:
        worker = WorkerProcess(name, self._outputs)
        command = [release.resolve(self._command[0]), *self._command[1:]]
        env = {**self._env, **variables, **release.to_environment(), **cause.to_environment()}
        worker.spawn(command, env, shares_stdin=self.shares_stdin, directory=release.directory)
        self.shares_stdin = False
        self._adopt(worker, release)
        return worker

    def _adopt(self, worker: WorkerProcess, release: Release) -> None:
        worker.on_report = partial(self._on_report, worker, release)
        self._watchers[worker] = asyncio.create_task(self._watch(worker), name=worker.name)
        log.info("handlers.started", process=worker.name, pid=worker.child.pid)

    async def _restart(self, name: str, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        try:
            variables = await self.fetch_environment()
            release = self._find_deployed() or Release.follow_links(self._program)
            cause = StartCause.RESTART if name in self._deployments else StartCause.START
            self._current[name] = self._spawn(name, variables, release, cause)
        except (OSError, WorkerFailed) as error:  # Usually a temporary shortage or outage.
            self.last_failure = f"a worker can't be started: {error}"
            delay_ms = self._restart_later(name, 0)
            log.error("handlers.start.failed", process=name, reason=error, restart_ms=delay_ms)

    def _restart_later(self, name: str, lifetime_s: float) -> float:
        delay_ms = self._backoffs[name].next_delay_ms(lifetime_s)
        self._restarts[name] = asyncio.create_task(self._restart(name, delay_ms / 1000))
        return delay_ms

    async def _watch(self, worker: WorkerProcess) -> None:
        started = self._clock.monotonic()
        code, name = await worker.watch(), worker.name
        del self._watchers[worker]
        self._kept.forget(worker)
        self._notify()
        if (recycler := self._recyclers.pop(worker, None)) is not None:
            recycler.cancel()
        if self._is_stopping:
            return
        if self._current.get(name) is not worker:
            if worker.services is not None:
                log.info("handlers.retired", process=name, pid=worker.child.pid, code=code)
            return
        del self._current[name]
        self.last_failure = worker.describe_failure()
        if self.on_crash(worker):
            delay_ms = self._restart_later(name, self._clock.monotonic() - started)
            log.error("handlers.ended", process=name, code=code, restart_ms=delay_ms)

    def _on_report(
        self, worker: WorkerProcess, release: Release, report: Report, text: str
    ) -> None:
        if report is Report.READY and self._current.get(worker.name) is worker:
            self._deployed = self._find_deployed() or release
        elif report is Report.REGISTERED and self._current.get(worker.name) is worker:
            self._deployments[worker.name] = text
        elif report is Report.REPLACE and worker not in self._recyclers and not self._is_stopping:
            self._recyclers[worker] = asyncio.create_task(self._recycle(worker, text))
        elif report is Report.STOPPED:  # a thread that never ends would keep the process alive
            worker.kill_after(limits.HANDLER_EXIT_MS / 1000)
        self._notify()

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    def _terminate(self, worker: WorkerProcess) -> None:
        worker.child.signal(signal.SIGTERM)
        grace_s = self._grace_s if worker.services is not None else 0
        worker.kill_after(grace_s + limits.HANDLER_EXIT_MS / 1000)

    # --- Graceful replacement ---------------------------------------------------------------------

    async def _recycle(self, worker: WorkerProcess, reason: str) -> None:
        """Replaces a worker that has asked to be replaced, retrying with backoff.

        The old worker keeps serving until its replacement is ready. It isn't replaced by code that
        has been rolled back.
        """
        name, backoff = worker.name, _backoff()

        def is_due() -> bool:
            namesakes = sum(e.name == name and e not in self._kept for e in self._watchers)
            is_current = self._current.get(name) is worker
            return is_current and namesakes <= HANDLER_DRAINING_MAX and not self._runs_deleted_code

        while True:
            await self.wait_until(is_due)
            try:
                await self._replace([name], _READY_S, self._find_deployed(), StartCause.RESTART)
            except WorkerFailed as error:
                delay_ms = backoff.next_delay_ms(0)
                log.error("handlers.recycle.failed", process=name, reason=error, retry_ms=delay_ms)
                await asyncio.sleep(delay_ms / 1000)
            else:
                log.info("handlers.recycled", process=name, pid=worker.child.pid, reason=reason)
                return

    async def _replace(
        self,
        names: Sequence[str],
        timeout_s: float,
        release: Release | None,
        cause: StartCause,
        before_switch: Callable[[list[WorkerProcess], Release], None] = lambda _, __: None,
    ) -> list[WorkerProcess]:
        """Starts replacements for the named workers, and returns them once all are ready.

        Only then are the old workers told to drain. If any replacement fails, all of the old
        workers keep serving, and ``WorkerFailed`` is raised. Without a ``release``, this deploys
        the one that the links point to now. ``before_switch`` may raise ``WorkerFailed`` too.
        """
        candidates = list[WorkerProcess]()

        def find_failure() -> str:
            if self._is_stopping:
                return "the workers are shutting down"
            return next(filter(None, (each.describe_failure() for each in candidates)), "")

        try:
            release = release or Release.follow_links(self._program)
            async with asyncio.timeout(timeout_s):
                variables = await self.fetch_environment()
                if not self._is_stopping:
                    candidates.extend(
                        self._spawn(name, variables, release, cause) for name in names
                    )
                await self.wait_until(
                    lambda: find_failure() or all(each.is_ready for each in candidates)
                )
            if failure := find_failure():
                raise WorkerFailed(failure)
            before_switch(candidates, release)
            self._deployed = release
            for candidate in candidates:
                self._promote(candidate)
        except TimeoutError:
            raise WorkerFailed(f"a new worker wasn't ready within {timeout_s:g} seconds") from None
        except OSError as error:
            raise WorkerFailed(f"a worker can't be started: {error}") from error
        finally:
            for candidate in candidates:
                if self._current.get(candidate.name) is not candidate:
                    self._retire(candidate)
        return candidates

    def _promote(self, candidate: WorkerProcess) -> None:
        if (restart := self._restarts.pop(candidate.name, None)) is not None:
            restart.cancel()
        if (former := self._current.get(candidate.name)) is not None:
            self._retire(former)
        self._current[candidate.name] = candidate
        self._deployments[candidate.name] = candidate.deployment
        self._notify()

    def _retire(self, worker: WorkerProcess) -> None:
        if self._recyclers.get(worker) not in (None, asyncio.current_task()):
            self._recyclers[worker].cancel()
        if not worker.is_ready:
            self._terminate(worker)
        elif worker not in self._kept:
            worker.drain()

    # --- Rolling back -----------------------------------------------------------------------------

    def _keep(self, keep_s: float, candidates: list[WorkerProcess], release: Release) -> None:
        """Keeps the code that a reload is about to replace."""
        new = {each.deployment for each in candidates}
        old = [each for each in self.serving if each.deployment not in {"", *new}]
        if self._deployed is not None and self._deployed != release:
            self._kept.keep_release({*self._deployments.values()} - new, self._deployed)
        for worker in old if keep_s else ():
            self._kept.keep_worker(worker, keep_s)

    def _dismiss(self, worker: WorkerProcess) -> None:
        worker.drain()
        self._notify()

    async def _await_rollbacks(self, hold: Callable[[StandbyOffer], Awaitable[str]]) -> None:
        """Offers the kept versions to the server, and restores those that it chooses."""
        while True:
            await self.wait_until(lambda: self._kept.list_deployments() or self._on_disk)
            self._check_links()
            offer = self._make_offer()
            holding = asyncio.ensure_future(hold(offer))
            holding.add_done_callback(lambda _: self._notify())
            try:
                await self.wait_until(partial(self._is_settled, holding, offer))
            finally:
                holding.cancel()
            async with self._reloading:
                if self._make_offer() == offer and holding.done() and not holding.cancelled():
                    await self._restore(holding.result())

    def _make_offer(self) -> StandbyOffer:
        running = tuple(sorted({*self._deployments.values()}))
        return StandbyOffer(
            running=running, kept=self._kept.list_deployments(), on_disk=self._on_disk
        )

    def _is_settled(self, holding: asyncio.Future[str], offer: StandbyOffer) -> bool:
        return holding.done() or self._make_offer() != offer

    def _check_links(self) -> None:
        """Forgets the version that was rolled back once the links no longer lead to it."""
        if self._on_disk and not self._runs_deleted_code:
            with suppress(OSError, WorkerFailed):
                if Release.follow_links(self._program) == self._deployed:
                    self._on_disk = ""

    async def _restore(self, deployment: str) -> None:
        """Replaces the current workers with those of a kept version."""
        if not deployment or self._is_stopping:
            return
        replaced = max({*self._deployments.values()} - {deployment}, default="")
        standbys, release = self._kept.take(deployment)
        for worker in standbys:
            worker.resume()
            self._promote(worker)
            if (recycler := self._recyclers.get(worker)) is not None and recycler.cancelled():
                self._recyclers[worker] = asyncio.create_task(self._recycle(worker, "it was due"))
        if standbys and release is not None:
            self._deployed = release
        names = sorted(self._backoffs.keys() - {each.name for each in standbys})
        if names and release is not None:
            check = partial(_require_deployment, deployment)
            try:
                await self._replace(names, _READY_S, release, StartCause.RESTART, check)
            except WorkerFailed as error:
                log.error("handlers.rollback.failed", deployment=deployment, reason=error)
        if deployment in self._deployments.values():
            self._on_disk, self._runs_deleted_code = self._on_disk or replaced, release is None
            log.report("handlers.rolled_back", deployment=deployment)


def _require_deployment(deployment: str, candidates: list[WorkerProcess], _: Release) -> None:
    if any(each.deployment != deployment for each in candidates):
        raise WorkerFailed("the files of that release have changed")


async def _no_variables() -> Mapping[str, str]:
    return {}
