"""Chooses the worker for an attempt that can't run on just any worker.

The first matching rule applies:

1. If a worker is still running the invocation's steps, the attempt goes to that worker.
2. An invocation that is suspected of crashing workers (a suspect) gets an isolated worker.
3. A sticky invocation, which is bound to one host, gets a worker on that host.

Most sessions match none of these rules, and never create a ``Placement``.
"""

from collections.abc import Callable
from functools import partial
from typing import Protocol

from msgspec.structs import replace

from perdure.core.errors import HandlerFailed, ServiceUnreachable
from perdure.core.host_names import normalize_host
from perdure.core.ids import format_invocation_id
from perdure.core.structured_logging import logger
from perdure.engine.commands.actions import Outcome
from perdure.engine.commands.apply_version import STICKY_HOSTS
from perdure.engine.commands.effects import BindHost, CompleteRun, Effect
from perdure.engine.tables.invocations import Invoked, Worker
from perdure.node.invoker.attempt_protocol import Behavior, fail
from perdure.node.invoker.attempt_stats import AttemptEnd
from perdure.node.invoker.attempt_stream import AttemptStream
from perdure.node.invoker.concurrency_limiter import QueuedStart
from perdure.node.invoker.interfaces import Session
from perdure.node.invoker.poison_detection import CrashHistory, IsolatedWorker, RunPermit
from perdure.node.invoker.route_choice import route_to_worker, routes_among
from perdure.node.invoker.session_statistics import label_text
from perdure.node.invoker.session_waits import (
    AwaitingExitStatus,
    AwaitingIsolation,
    AwaitingSteps,
    Wait,
)
from perdure.node.invoker.step_owners import StepOwners
from perdure.node.registry.catalogue import Route
from perdure.proto.step_reports import NO_STEPS, decode_report, encode_report
from perdure.proto.supervision import IsolatedExit

log = logger("invoker")


class PlacedSession(Session, Protocol):
    """The part of ``InvocationSession`` that ``Placement`` uses."""

    handler: str
    incompatible: set[str]
    wait: Wait | None

    @property
    def attempt(self) -> AttemptStream | None: ...

    def start(self) -> None: ...

    def start_within_limits(
        self,
        row: Invoked,
        route: Route,
        version: int,
        step_report: bytes | None,
        is_admitted: bool,
        has_grant: bool,
        host: str | None = None,
    ) -> None: ...

    def open_attempt(
        self, row: Invoked, route: Route, version: int, step_report: bytes | None, worker: str = ""
    ) -> None: ...

    def wait_for_worker(
        self,
        row: Invoked,
        enqueue: Callable[[Callable[[], None]], QueuedStart],
        missing_host: str = "",
    ) -> None: ...


class Placement:
    """Chooses the worker for each attempt in an invocation session.

    It also counts worker crashes, to detect whether the invocation is causing them. ``deaths`` is
    the crash history from an earlier session, if any.
    """

    def __init__(
        self, session: PlacedSession, owners: StepOwners, deaths: CrashHistory | None = None
    ) -> None:
        self._session = session
        self._owners = owners
        self._deaths = deaths
        self._permit: RunPermit | None = None  # held while it is this suspect's turn
        self._isolated: IsolatedWorker | None = None  # the worker used for the latest turn
        self._unrecorded_host = ""  # the sticky host, until it is stored in the row
        self._has_ended = False

    @property
    def is_waiting_suspect(self) -> bool:
        """True if the invocation is suspected of crashing workers, and awaits its turn to run."""
        return self._deaths is not None and self._deaths.is_suspect and self._permit is None

    @property
    def is_isolated(self) -> bool:
        """True while the invocation runs alone in a worker, so that crashes can be attributed."""
        return self._permit is not None and self._permit.isolated is not None

    def start_attempt(
        self, row: Invoked, route: Route, version: int, is_admitted: bool, has_grant: bool
    ) -> None:
        """Starts the next attempt on a suitable worker.

        The session waits if the attempt can't start yet. If the invocation turns out to have
        crashed its last worker, a failure is reported instead.
        """
        session, owners, is_remote = self._session, self._owners, route.origin.is_connected
        if (entry := owners.hold_back(session.id, row, is_remote, session.start)) is not None:
            session.wait = AwaitingSteps(entry)
            return
        if self._deaths is not None and self._count_death(self._deaths, row):
            return
        steps = owners.begin_attempt(session.id, row)
        step_report = steps.report if steps is not None else b""
        if self._deaths is not None and self._deaths.crash is not None:
            report = decode_report(step_report) if step_report else NO_STEPS
            step_report = encode_report(replace(report, crash=self._deaths.crash))
        owner = steps.worker if steps is not None else None
        # The owner is already running the steps, so no limit applies, even if it is draining.
        if owner is not None and self._start_on_worker(row, owner, step_report):
            return
        if self._deaths is not None and self._isolate(self._deaths, row, route, step_report):
            return
        is_bound = not route.is_embedded if row.spec.host else row.progress.host and is_remote
        if route.is_sticky or is_bound:
            self._start_on_host(row, route, step_report, is_admitted, has_grant)
            return
        session.start_within_limits(row, route, version, step_report, is_admitted, has_grant)

    def bind_host(self, route: Route, worker: str) -> bool:
        """Binds a sticky invocation to the host that runs ``worker``.

        Returns False if the binding can't be proposed now. The first attempt needn't wait for the
        commit, because the log orders the binding before the attempt's effects.
        """
        if self._unrecorded_host:
            return True
        if self._session.ports.store.apply_version < STICKY_HOSTS:
            return False
        host = self._owners.workers.describe(worker, route.deployment_id).machine
        self._unrecorded_host = host
        if not self._session.propose([BindHost(host)], self._on_host_recorded):
            self._unrecorded_host = ""
            return False
        return True

    def on_effects(self, effects: list[Effect]) -> None:
        """Clears the invocation's crash history once a step completes.

        The invocation is then no longer suspected of crashing workers, and gives up its
        ``RunPermit``.
        """
        if self._deaths is not None and any(isinstance(each, CompleteRun) for each in effects):
            self._deaths = None
            self._release_permit()

    def on_worker_lost(self, worker: Worker, attempt_age_ms: int) -> None:
        """Records a lost connection, which counts as a crash unless the worker reconnects."""
        self._deaths = self._deaths or CrashHistory(attempt_age_ms)
        self._deaths.lost = worker

    def on_attempt_end(self, end: AttemptEnd) -> None:
        if self._permit is not None and self._permit.isolated is not None:
            self._permit.isolated.is_reusable = end in (AttemptEnd.COMPLETED, AttemptEnd.SUSPENDED)

    def on_retry(self) -> None:
        """Ends a crash suspect's turn to run, so that the retry has to queue again."""
        self._permit = None

    def on_session_end(self) -> None:
        self._has_ended = True
        if self._deaths is not None and self._deaths.has_crashed_alone:
            self._owners.workers.suspects.remember(self._session.id, self._deaths)

    def _start_on_worker(self, row: Invoked, worker: Worker, step_report: bytes) -> bool:
        """Starts an attempt on ``worker``. Returns False if the worker's deployment is gone."""
        route = route_to_worker(self._session.ports.catalogue(), row, worker)
        if route is not None:
            self._session.open_attempt(row, *route, step_report, worker.id)
        return route is not None

    def _start_on_host(
        self, row: Invoked, preferred: Route, step_report: bytes, is_admitted: bool, has_grant: bool
    ) -> None:
        """Starts an attempt on the host that a sticky invocation is bound to.

        An unbound invocation can use any host. If no compatible worker is available, the session
        waits for one.
        """
        session, workers = self._session, self._owners.workers
        host = row.progress.host or self._unrecorded_host
        deployments = workers.deployments_on(host)
        routes = routes_among(session.ports.catalogue(), row, preferred, deployments)
        for route, version in routes:
            if route.deployment_id not in session.incompatible:
                session.start_within_limits(
                    row, route, version, step_report, is_admitted, has_grant, host
                )
                return
        missing_host = "" if routes else host
        session.wait_for_worker(row, partial(workers.wait_for_host, host), missing_host)

    def _on_host_recorded(self, _: Outcome) -> None:
        self._unrecorded_host = ""

    def _count_death(self, deaths: CrashHistory, row: Invoked) -> bool:
        """Adds a crash to ``deaths`` if the last attempt's worker has died.

        Returns True if the next attempt must not start, which happens in two cases:

        - The invocation is to blame. This method then fails the attempt or pauses the invocation.
        - An isolated worker's exit status is still unknown. The session then waits for the status.
        """
        session, lost, isolated = self._session, deaths.lost, self._isolated
        if lost is None or not self._owners.workers.has_crashed(lost):
            deaths.lost = None
            return False
        exit = None
        if isolated is not None and isolated.worker.id == lost.id:
            if not isolated.exit.done():
                session.wait = AwaitingExitStatus(isolated.wait_for_exit(session.start))
                return True
            exit = None if isolated.exit.cancelled() else isolated.exit.result()
        deaths.lost, name = None, format_invocation_id(session.id)
        if exit is not None and all(each.invocation == name for each in exit.steps):
            self._fail_by_crash(deaths, exit)
            return True
        deaths.add(lost)
        if not deaths.is_culprit:
            return False
        steps = self._owners.steps_of(session.id, row)
        step = decode_report(steps.report).step if steps is not None and steps.report else ""
        culprit = f"step {step!r} of {session.handler}" if step else session.handler
        reason = (
            f"{deaths.count} workers in a row died while running {culprit}, most recently pid "
            f"{lost.pid} on {lost.machine}. Check that worker's log for a crash or an "
            "out-of-memory kill"
        )
        self._pause_culprit(deaths, culprit, reason)
        return True

    def _fail_by_crash(self, deaths: CrashHistory, exit: IsolatedExit) -> None:
        """Fails an attempt whose isolated worker crashed.

        Nothing else was running in that worker, so this invocation must be the cause. The
        invocation is retried, or paused after too many crashes.
        """
        session = self._session
        step = exit.steps[0] if len(exit.steps) == 1 else None
        handler = session.handler
        culprit = f"step {step.name!r} of {handler}" if step is not None else handler
        id = format_invocation_id(session.id)
        labels = label_text(session.ports.store, session.id)
        log.error(
            "invoker.crash.isolated", id=id, culprit=culprit, reason=exit.cause, labels=labels
        )
        deaths.add_crash(exit.cause, step)
        self._owners.workers.suspects.on_culprit(deaths)
        reason = f"the process that ran {culprit} in isolation {exit.cause}"
        if deaths.is_culprit:
            self._pause_culprit(deaths, culprit, reason)
        else:
            # The SDK learns of it from the step report, so it is left out of the SDK's counter.
            delay_ms = step.retry_ms if step is not None else None
            failed = fail(HandlerFailed(reason), retry_after_ms=delay_ms, is_reached=False)
            session.finish_attempt(failed, [])

    def _pause_culprit(self, deaths: CrashHistory, culprit: str, reason: str) -> None:
        session = self._session
        id, labels = format_invocation_id(session.id), label_text(session.ports.store, session.id)
        log.error("invoker.crash.paused", id=id, culprit=culprit, labels=labels)
        deaths.count_as_suspect = 0
        error = ServiceUnreachable(f"{reason}. Fix the cause, then resume the invocation")
        session.finish_attempt(fail(error, behavior=Behavior.PAUSE, is_reached=False), [])

    def _isolate(
        self, deaths: CrashHistory, row: Invoked, route: Route, step_report: bytes
    ) -> bool:
        """Isolates the next attempt if the invocation is suspected of crashing workers.

        Returns True if the attempt has started on an isolated worker or is queued for its turn.
        Returns False if the caller should choose a worker as usual.
        """
        session, workers = self._session, self._owners.workers
        host = row.progress.host  # empty unless the invocation is sticky
        if not deaths.is_suspect or route.deployment_id not in workers.deployments_on(host):
            self._permit = None
            return False
        if self._permit is None:
            entry = workers.suspects.enqueue(
                route.deployment_id, deaths, session.start, self._take_permit, self._is_using_permit
            )
            if entry is not None:
                session.wait = AwaitingIsolation(entry)
            return entry is not None
        isolated = self._permit.isolated
        if isolated is None or normalize_host(host) not in (
            "",
            normalize_host(isolated.worker.machine),
        ):
            return False
        return self._start_on_worker(row, isolated.worker, step_report)

    def _take_permit(self, permit: RunPermit) -> None:
        self._permit, self._isolated = permit, permit.isolated

    def _is_using_permit(self) -> bool:
        """Returns whether this invocation is still using its turn to run as a crash suspect.

        The turn is given up first if the session has ended or the handler is idle. An idle handler
        may be waiting for another suspect, so keeping the turn could block both.
        """
        attempt = self._session.attempt
        if self._has_ended or (attempt is not None and attempt.is_only_waiting):
            self._release_permit()
        return self._permit is not None

    def _release_permit(self) -> None:
        """Ends this invocation's turn, so that the next crash suspect can run.

        If an attempt is running in an isolated worker, this only asks the attempt to suspend. The
        turn then lasts until the attempt ends.
        """
        if not self.is_isolated or self._has_ended:
            self._permit = None
        elif (attempt := self._session.attempt) is not None:
            attempt.wind_down()
