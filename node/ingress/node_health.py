"""The lifecycle state behind a node's liveness and readiness probes.

Health is reported on the ingress port, on the node's own port, and to the machine's other engine
processes. All three share one ``NodeHealth``, which is created before any port is opened so that
probes can be answered throughout startup.

Worker, sibling and cluster health are defined as protocols, because higher layers implement them.
"""

from collections.abc import Iterable
from enum import Enum, auto
from typing import Protocol

_CUT_OFF = "the node is cut off from its cluster"


class Phase(Enum):
    """A node's lifecycle phases, in order. A node never returns to an earlier phase."""

    STARTING = auto()
    # All ports are open, but the node may still be waiting for its workers or its cluster.
    CATCHING_UP = auto()
    READY = auto()
    # The node is waiting for its workers to exit, or is draining requests.
    STOPPING = auto()


class WorkerHealth(Protocol):
    """Reports the health of the workers supervised by this node."""

    def missing_reason(self) -> str:
        """Explains why no worker is connected. Returns an empty string if at least one is."""
        ...


class SiblingHealth(Protocol):
    """Reports the health of the other engine processes on this machine."""

    def are_serving(self) -> bool: ...

    def not_ready_reason(self) -> str:
        """Returns why one of the processes isn't ready, or an empty string if all are."""
        ...

    def unresponsive(self) -> list[str]:
        """Returns the names of the processes that are running but have stopped reporting."""
        ...


class ClusterHealth(Protocol):
    """Reports whether this node is catching up with its cluster, cut off from it, or leaving it."""

    def readiness_blockers(self) -> Iterable[str]:
        """Returns the reasons why the node hasn't caught up with its cluster yet."""
        ...

    def is_leaving(self) -> bool:
        """Returns whether the node's machine is being removed from the cluster."""
        ...

    def is_cut_off(self) -> bool:
        """Returns whether the node has lost contact with too many others to serve calls."""
        ...


class NodeHealth:
    """Tracks the node's lifecycle for health and readiness probes. All ports share one instance.

    Args:
        workers: The supervised workers, if the node was started with a program.
        siblings: The other engine processes, if this machine runs several nodes of a cluster.
    """

    def __init__(
        self, workers: WorkerHealth | None = None, siblings: SiblingHealth | None = None
    ) -> None:
        self._workers = workers
        self._siblings = siblings
        self._cluster: ClusterHealth | None = None
        self._phase = Phase.STARTING
        self._progress = ""

    def report_progress(self, text: str) -> None:
        """Sets the startup progress message shown to readiness probes. Pass "" to clear it."""
        self._progress = text

    def mark_started(self, cluster: ClusterHealth | None = None) -> None:
        """Records that startup has finished.

        The node becomes ready once its workers have connected and it has caught up with its
        cluster.
        """
        if self._phase is Phase.STARTING:
            self._phase, self._cluster = Phase.CATCHING_UP, cluster

    def mark_stopping(self) -> None:
        self._phase = Phase.STOPPING

    @property
    def is_stopping(self) -> bool:
        return self._phase is Phase.STOPPING

    def is_ready(self) -> bool:
        """Returns whether this process is ready, ignoring the machine's other engine processes."""
        return not self.readiness_blockers()

    def readiness_blockers(self) -> list[str]:
        """Returns the reasons why this process isn't ready.

        Once the process has caught up, it is ready unless it is stopping, being removed or cut off.
        The other conditions aren't rechecked, because a metadata outage would then make load
        balancers drop every node.
        """
        if self._phase is Phase.STARTING:
            return [self._progress or "the node is starting"]
        if self._phase is Phase.STOPPING:
            return ["the node is stopping"]
        if self._is_leaving():
            return ["the node is being removed from the cluster"]
        if self._is_cut_off():
            return [_CUT_OFF]
        if self._phase is Phase.READY:
            return []
        blockers = [reason] if (reason := self.missing_workers_reason()) else []
        if self._cluster is not None:
            blockers += self._cluster.readiness_blockers()
        if not blockers:
            self._phase = Phase.READY
        return blockers

    def not_ready_reason(self) -> str:
        """Returns why the ingress isn't ready for traffic, or an empty string if it is ready.

        The reason is deliberately vague, because anyone who can reach the ingress may see it.
        """
        if self.is_stopping or self._is_leaving():
            return "the node is stopping"
        if self._is_cut_off():
            return _CUT_OFF
        if self.missing_workers_reason():
            return "the program's workers are not connected: see the node's log"
        if not self.is_ready():
            return "the node is starting"
        if self.sibling_not_ready_reason():
            return "another engine process of this machine is not ready"
        return ""

    def _is_leaving(self) -> bool:
        return self._cluster is not None and self._cluster.is_leaving()

    def _is_cut_off(self) -> bool:
        return self._cluster is not None and self._cluster.is_cut_off()

    def missing_workers_reason(self) -> str:
        """Explains why none of the workers supervised by this node is connected.

        Returns an empty string if one is connected, or if the node doesn't supervise any.
        """
        return self._workers.missing_reason() if self._workers is not None else ""

    def are_siblings_serving(self) -> bool:
        return self._siblings is None or self._siblings.are_serving()

    def sibling_not_ready_reason(self) -> str:
        """Returns why a sibling engine process isn't ready, or an empty string if all are."""
        return self._siblings.not_ready_reason() if self._siblings is not None else ""

    def unresponsive_siblings(self) -> list[str]:
        return self._siblings.unresponsive() if self._siblings is not None else []
