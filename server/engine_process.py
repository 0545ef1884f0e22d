"""Status reporting for a cluster node that is one of several engine processes on its machine.

Each process periodically writes its health to shared memory, where the others can read it. It also
records in a marker file whether it has been drained.
"""

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import NodeRole
from perdure.core.errors import PerdureError
from perdure.node.config.model import Config
from perdure.node.ingress.node_health import NodeHealth
from perdure.server.machine_config import DRAINED
from perdure.server.machine_status import MachineStatus, Status
from perdure.storage.disk import is_disk_failure

if TYPE_CHECKING:  # the admin API is loaded after the ingress has opened
    from perdure.admin.api.http.context import Context

# How often an engine process in a cluster publishes its status to the others on its machine.
ENGINE_REPORT_MS = 500


class EngineProcess:
    """Shares a node's health with the other engine processes on the same machine."""

    def __init__(self, config: Config, machine: MachineStatus, health: NodeHealth) -> None:
        self._name = config.node_name
        self._machine = machine
        self._health = health
        self.is_first = machine.names[0] == config.node_name
        self._drained_file = config.base_dir / config.node_name / DRAINED
        self._is_drained: bool | None = None
        # Set once the node has started, and cleared when it stops.
        self.context: Context | None = None

    @property
    def roles(self) -> tuple[NodeRole, ...]:
        """The cluster roles that this process may have.

        Only a machine's first process may store metadata, so that no machine has two Raft votes.
        """
        return tuple(role for role in NodeRole if self.is_first or role is not NodeRole.METADATA)

    def find_unhealthy(self) -> str:
        """Returns why another engine process on this machine is unhealthy, or an empty string."""
        return self._machine.find_failing(self._name, Status.HEALTHY)

    async def run(self) -> None:
        """Periodically publishes this node's status and updates its ``DRAINED`` marker file.

        Runs until it is cancelled.
        """
        while True:
            self._machine.report(self._name, self._read_status())
            self._record_drain()
            await asyncio.sleep(ENGINE_REPORT_MS / 1000)

    def close(self) -> None:
        """Updates the ``DRAINED`` marker file one last time during shutdown.

        From then on, the node is reported as not serving, and its components can safely be closed.
        """
        self._record_drain()
        self.context = None

    def _read_status(self) -> Status:
        if self.context is None or self._health.is_stopping:
            return Status.NONE
        from perdure.admin.api.cluster.node_info import check_health

        status = Status.SERVING
        if self._health.is_ready():
            status |= Status.READY
        with suppress(PerdureError):
            check_health(self.context)
            status |= Status.HEALTHY
        return status

    def _record_drain(self) -> None:
        """Creates or deletes the marker file that shows whether this node has been drained.

        The machine can be restarted with fewer engine processes only if the omitted ones are
        drained.
        """
        if self.is_first or self.context is None:
            return
        plane = self.context.cluster.control_plane
        assert plane is not None
        own = plane.membership.nodes[NodeId(self.context.runtime.identity.node_id)]
        is_drained = own.is_drained
        if is_drained != self._is_drained:
            try:
                if is_drained:
                    self._drained_file.touch()
                else:
                    self._drained_file.unlink(missing_ok=True)
                self._is_drained = is_drained
            except OSError as error:  # If the disk is merely full, the next report retries.
                if is_disk_failure(error):
                    raise
