"""Connects a node to the other engine processes of its machine in a cluster.

It publishes the node's status, extends its health checks and metrics to the whole machine, and
records whether the node has been drained.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from perdure.admin.metrics.http_endpoint import MetricsEndpoint
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import NodeRole, StorageState, WorkerState
from perdure.core.errors import PerdureError
from perdure.core.limits import ENGINE_REPORT_MS
from perdure.node.config.model import Config
from perdure.node.ingress.application import IngressApplication
from perdure.server.machine_config import DRAINED
from perdure.server.machine_status import MachineStatus, Status

if TYPE_CHECKING:  # the admin API is loaded after the ingress has opened
    from perdure.admin.api.context import Context


class EngineProcess:
    """One node of a machine. ``context`` is set once it has started."""

    def __init__(self, config: Config, machine: MachineStatus, sockets: Sequence[Path]) -> None:
        self._name = config.node_name
        self._machine = machine
        self._sockets = sockets
        self._is_first = machine.names[0] == config.node_name
        self._drained_file = config.base_dir / config.node_name / DRAINED
        self._is_drained: bool | None = None
        self._metrics: MetricsEndpoint | None = None
        self.context: Context | None = None

    @property
    def roles(self) -> tuple[NodeRole, ...]:
        """Only the first process may hold metadata, so a machine never has two votes."""
        return tuple(role for role in NodeRole if self._is_first or role is not NodeRole.METADATA)

    def attach_metrics(self, metrics: MetricsEndpoint) -> None:
        """Makes the node port of the first process, which probes and scrapes use, cover all."""
        self._metrics = metrics
        if self._is_first:
            machine = self._machine
            metrics.find_unready_process = partial(machine.find_failing, self._name, Status.READY)
            metrics.find_unresponsive_processes = partial(machine.find_unresponsive, self._name)
            metrics.scraped_sockets = self._sockets

    def attach_ingress(self, ingress: IngressApplication) -> None:
        """Makes the checks on the shared ingress port cover all processes."""
        find_failing = partial(self._machine.find_failing, self._name)
        ingress.is_machine_serving = lambda: not find_failing(Status.SERVING)
        ingress.is_machine_ready = lambda: not find_failing(Status.READY)

    def find_unhealthy(self) -> str:
        """Returns why another process of the machine is unhealthy, or an empty string."""
        return self._machine.find_failing(self._name, Status.HEALTHY)

    async def run(self) -> None:
        """Publishes the status until the task is cancelled."""
        while True:
            self._machine.report(self._name, self._read_status())
            self._record_drain()
            await asyncio.sleep(ENGINE_REPORT_MS / 1000)

    def close(self) -> None:
        """Stops using the node's components, which are about to be closed."""
        self._record_drain()
        self.context = None
        if self._metrics is not None:
            self._metrics.cancel_scrapes()

    def _read_status(self) -> Status:
        if self.context is None or self._metrics is None or self._metrics.is_stopping():
            return Status.NONE
        from perdure.admin.api.node_info import check_health

        status = Status.SERVING
        if self._metrics.has_been_ready():
            status |= Status.READY
        with suppress(PerdureError):
            check_health(self.context)
            status |= Status.HEALTHY
        return status

    def _record_drain(self) -> None:
        """Updates the file that lets the next start omit this process."""
        if self._is_first or self.context is None:
            return
        plane = self.context.cluster.control_plane
        assert plane is not None
        own = plane.membership.nodes[NodeId(self.context.runtime.identity.node_id)]
        is_drained = own.worker is WorkerState.DISABLED and own.storage is StorageState.DISABLED
        if is_drained != self._is_drained:
            with suppress(OSError):  # the disk may be full; the next report retries
                if is_drained:
                    self._drained_file.touch()
                else:
                    self._drained_file.unlink(missing_ok=True)
                self._is_drained = is_drained
