"""Updates which revision of each service receives new calls, as workers come and go.

The policy is in ``node/workers/stand_ins.py``, ``removed_services.py`` and ``withdrawal.py``. This
module writes their decisions to the registry.
"""

import asyncio
from collections.abc import Callable

from perdure.core.errors import MetadataConflict, MetadataUnavailable
from perdure.core.limits import CONNECTED_RETURN_MS, REGISTER_RETRY_MS
from perdure.core.structured_logging import logger
from perdure.node.registry.model import Deployment, Registry
from perdure.node.registry.registry_store import RegistryStore
from perdure.node.registry.versions import host_of
from perdure.node.ruleset.store import StartTask
from perdure.node.workers.removed_services import WorkerStart, mark_removed
from perdure.node.workers.stand_ins import follow_workers
from perdure.node.workers.withdrawal import reinstate_redeployed

log = logger("handlers")


class LatestRevisions:
    """Keeps each service's "latest" revision pointing at code that some worker is running.

    For example, if a rollback replaces all v2 workers with v1 workers, v1 becomes the latest
    revision. If v2 workers reconnect later, v2 takes over again.

    ``sees_all_workers`` is false on a node that can't lead partitions, which workers may bypass.
    """

    def __init__(
        self, registry: RegistryStore, start_task: StartTask, sees_all_workers: Callable[[], bool]
    ) -> None:
        self._registry = registry
        self._start_task = start_task
        self._sees_all_workers = sees_all_workers
        self._starts: dict[str, WorkerStart] = {}
        self._redeployed = set[str]()  # the withdrawn versions that have been started again
        self._is_starting = True
        self._may_fall_back = False
        self._events = 0  # Counts worker changes, each of which allows one fallback.
        self._is_writing = False
        registry.on_change(self._write_if_outdated)
        start_task("handlers.reconnect", self._wait_for_workers())

    async def on_announced(self, deployment: Deployment, start: WorkerStart) -> None:
        """Recomputes the latest revisions, counting a new worker of ``deployment`` as connected.

        This is called during the worker's handshake. A service stays with its preferred version
        (the newest, unless an operator chose another) as long as that version has workers.

        Raises:
            MetadataConflict, MetadataUnavailable: The registry can't be written now.
        """
        known = self._registry.registry.deployments
        self._starts = {id: each for id, each in self._starts.items() if id in known}
        self._starts[deployment.id] = start
        if deployment.is_withdrawn and not start.is_restart:
            self._redeployed.add(deployment.id)

        def edit(registry: Registry) -> Registry:
            hosts = self._hosts() | {host_of(deployment)}
            registry = follow_workers(registry, hosts, may_fall_back=True)
            # It is too early to infer a rollback, because newer workers may be about to reconnect.
            return mark_removed(registry, hosts, {}, may_remove=self._sees_all_workers())

        if edit(self._registry.registry) is not self._registry.registry:
            await self._registry.change(edit)

    def on_workers_changed(self, has_left: bool) -> None:
        """Schedules any registry update that is needed after workers connect or disconnect.

        ``has_left`` is true if the program version has no workers left, and none is expected to
        reconnect.
        """
        # Workers reconnect to a restarted node in any order, so the first one proves nothing.
        if has_left or not self._is_starting:
            self._may_fall_back = True
            self._events += 1
        self._write_if_outdated()

    async def _wait_for_workers(self) -> None:
        await asyncio.sleep(CONNECTED_RETURN_MS / 1000)
        self._is_starting = False
        self.on_workers_changed(has_left=False)

    def _hosts(self) -> set[str]:
        presence = self._registry.presence
        return presence.connected | presence.reserve | presence.returning

    def _follow(self, registry: Registry) -> Registry:
        hosts, may_remove = self._hosts(), self._may_fall_back and self._sees_all_workers()
        if not self._is_starting and self._sees_all_workers():
            registry = reinstate_redeployed(registry, self._redeployed, hosts)
        registry = follow_workers(registry, hosts, may_fall_back=self._may_fall_back)
        return mark_removed(registry, hosts, self._starts, may_remove=may_remove)

    def _write_if_outdated(self) -> None:
        known = self._registry.registry.deployments
        self._redeployed = {id for id in self._redeployed if id in known and known[id].is_withdrawn}
        if self._is_writing:
            return
        if self._follow(self._registry.registry) is self._registry.registry:
            self._may_fall_back = False
        else:
            self._is_writing = True
            self._start_task("handlers.latest", self._write())

    async def _write(self) -> None:
        events = self._events
        try:
            await self._registry.change(self._follow)
            self._may_fall_back = self._events != events
        except (MetadataConflict, MetadataUnavailable) as failure:
            log.warning("handlers.declarations.delayed", reason=failure)
            await asyncio.sleep(REGISTER_RETRY_MS / 1000)
        self._is_writing = False
        self._write_if_outdated()
