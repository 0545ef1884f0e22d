"""Starts, restarts and stops a node's checks as versions, workers and leadership change."""

from perdure.admin.problems.checks.findings import Findings
from perdure.admin.problems.checks.pacing import Pace
from perdure.admin.problems.checks.reading import ReadFailure, WorkReader
from perdure.admin.problems.checks.scopes import Scope, find_scopes
from perdure.admin.problems.checks.version_check import VersionCheck
from perdure.admin.problems.node_components import NodeComponents
from perdure.core.ids import PartitionId
from perdure.core.task_set import TaskSet
from perdure.core.timer import Timer
from perdure.node.workers.connections import WorkerInfo
from perdure.proto.check_exchange import CheckReport, worker_reference

# How long after a registration its workers have usually connected. Polling catches the others.
_SETTLE_S = 0.5
# A requested check is dropped if nobody has asked about it for this long.
_ABANDONED_S = 10
_REQUESTED_MAX = 16


class BackgroundChecks:
    """Checks the partitions that this node leads against each version that takes over."""

    def __init__(self, node: NodeComponents, read_failure: ReadFailure) -> None:
        self._node = node
        self._read_failure = read_failure
        self._is_enabled = node.config.invoker.background_check
        self._checks: dict[str, VersionCheck] = {}
        # Checks of code that hasn't taken over, each with the time of the last request for it.
        self._requested: dict[Scope, tuple[VersionCheck, float]] = {}
        self._scopes: dict[str, Scope] = {}
        self._scopes_input: object = None
        self._tasks = TaskSet()
        self._timer = Timer()
        node.workers.on_poll = self._on_poll
        node.registry.on_change(self._on_registry_change)

    def reports(self) -> tuple[CheckReport, ...]:
        return tuple(each.report() for each in self._checks.values())

    def refresh(self) -> None:
        """Brings the checks in line with the versions that now receive calls."""
        workers = self._node.processes()
        if not self._is_enabled or not (workers or self._checks):
            return
        scopes = self._find_scopes()
        for id in [each for each in self._checks if each not in scopes]:
            self._checks.pop(id).stop()
        for id, scope in scopes.items():
            ids = {each.id for each in workers if each.deployment == id}
            if (check := self._checks.get(id)) is None:
                if ids:
                    self._checks[id] = self._start(scope, Findings())
            elif check.scope != scope or check.needs_restart(ids):
                check.stop()
                check.findings.prepare_restart()
                self._checks[id] = self._start(scope, check.findings)

    def follow(self, reference: str, trial: str) -> CheckReport:
        """Reports on a worker's code or, in a trial, its files. Starts a check if there is none."""
        partitions, worker = self._led_partitions(), self.find_worker(reference)
        if not partitions:
            return CheckReport(state="done")
        if worker is None:
            return CheckReport(
                reason=f"the worker isn't connected to {self._node.config.node_name}"
            )
        if not trial:
            if not self._is_enabled:
                reason = "`invoker.background-check` is false"
                return CheckReport(deployment=worker.deployment, state="off", reason=reason)
            self.refresh()
            if (check := self._checks.get(worker.deployment)) is not None:
                check.findings.prune()
                return check.report()
        scope = Scope(
            deployment=worker.deployment,
            services=frozenset(
                self._node.registry.registry.deployments[worker.deployment].services
            ),
            partitions=partitions,
            trial=trial,
            worker=worker.id,
        )
        known = self._requested.pop(scope, None)
        check = known[0] if known else self._start(scope, Findings())
        self._requested[scope] = check, self._node.machine_clock.monotonic()
        self._drop_abandoned()
        return check.report()

    def find_worker(self, reference: str) -> WorkerInfo | None:
        for worker in reversed(self._node.workers.workers()):
            if worker.id and reference == worker_reference(
                worker.machine, worker.pid_namespace, worker.pid
            ):
                return worker
        return None

    async def aclose(self) -> None:
        self._is_enabled = False
        self._timer.cancel()
        await self._tasks.aclose()

    def _on_registry_change(self) -> None:
        if self._is_enabled and self._checks:
            self._timer.start(_SETTLE_S, self.refresh)

    def _on_poll(self) -> None:
        self._drop_abandoned()
        for check in self._checks.values():
            check.findings.prune()
        self.refresh()

    def _drop_abandoned(self) -> None:
        for scope, (check, requested_at) in [*self._requested.items()]:
            idle_s = self._node.machine_clock.monotonic() - requested_at
            if idle_s > _ABANDONED_S or len(self._requested) > _REQUESTED_MAX:
                check.stop()
                del self._requested[scope]

    def _find_scopes(self) -> dict[str, Scope]:
        registry, presence = self._node.registry.registry, self._node.registry.presence
        partitions = self._led_partitions()
        hosts = {*presence.connected}, {*presence.reserve}, {*presence.returning}
        if self._scopes_input != (registry, hosts, partitions):
            self._scopes = find_scopes(registry, presence, partitions) if partitions else {}
        self._scopes_input = registry, hosts, partitions
        return self._scopes

    def _led_partitions(self) -> tuple[int, ...]:
        gateway = self._node.runtime.gateway
        return tuple(filter(gateway.leads, map(PartitionId, range(gateway.partition_count))))

    def _start(self, scope: Scope, findings: Findings) -> VersionCheck:
        # A trial supersedes the worker's earlier ones, which would compete for its process.
        for other, (check, _) in self._requested.items():
            if other.worker == scope.worker and scope.trial:
                check.stop()
        node = self._node
        led = len(scope.partitions) / node.runtime.gateway.partition_count
        pace = Pace(node.machine_clock, lambda: led / len(self._tasks))
        check = VersionCheck(
            node, scope, WorkReader(node, scope, self._read_failure), pace, findings
        )
        self._tasks.add(check.task)
        return check
