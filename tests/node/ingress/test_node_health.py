"""Readiness over a node's life, as its own port and its ingress report it."""

from perdure.core.clock import SystemClock
from perdure.node.ingress.node_health import NodeHealth
from perdure.server.machine_status import MachineStatus, Status


class Workers:
    reason = "not connected"

    def missing_reason(self) -> str:
        return self.reason


class Cluster:
    blockers: tuple[str, ...] = ("behind",)
    leaves = False
    has_contact = True

    def readiness_blockers(self) -> tuple[str, ...]:
        return self.blockers

    def is_leaving(self) -> bool:
        return self.leaves

    def is_cut_off(self) -> bool:
        return not self.has_contact


def test_node_is_not_ready_on_either_port_while_it_is_cut_off() -> None:
    cluster, health = Cluster(), NodeHealth()
    cluster.blockers = ()
    health.mark_started(cluster)
    assert health.is_ready()
    cluster.has_contact = False
    assert "cut off" in health.not_ready_reason()
    assert health.readiness_blockers() == [health.not_ready_reason()]
    assert not health.is_stopping
    cluster.has_contact = True
    assert health.not_ready_reason() == ""


def test_node_is_not_ready_while_it_is_being_removed() -> None:
    cluster, health = Cluster(), NodeHealth()
    cluster.blockers = ()
    health.mark_started(cluster)
    assert health.is_ready()
    cluster.leaves = True
    assert health.readiness_blockers() == ["the node is being removed from the cluster"]
    assert health.not_ready_reason() == "the node is stopping"
    cluster.leaves = False
    assert health.is_ready()


def test_starting_node_reports_its_progress_only_on_its_own_port() -> None:
    health = NodeHealth()
    health.report_progress("halfway")
    assert health.readiness_blockers() == ["halfway"]
    assert health.not_ready_reason() == "the node is starting"


def test_node_waits_for_workers_and_cluster_then_stays_ready_until_it_stops() -> None:
    workers, cluster = Workers(), Cluster()
    health = NodeHealth(workers)
    health.mark_started(cluster)
    assert health.readiness_blockers() == ["not connected", "behind"]
    workers.reason, cluster.blockers = "", ()
    assert health.is_ready()

    workers.reason, cluster.blockers = "crashed", ("behind",)
    assert health.is_ready()
    assert "workers are not connected" in health.not_ready_reason()

    health.mark_stopping()
    assert health.readiness_blockers() == ["the node is stopping"]
    assert health.not_ready_reason() == "the node is stopping"


def test_siblings_affect_the_ingress_but_not_the_status_that_they_read() -> None:
    machine = MachineStatus(["a", "b"], SystemClock())
    health = NodeHealth(siblings=machine.siblings_of("a"))
    health.mark_started()
    assert health.is_ready()
    assert not health.are_siblings_serving()

    machine.report("b", Status.SERVING)
    assert health.are_siblings_serving()
    assert "another engine process" in health.not_ready_reason()

    machine.report("b", Status.SERVING | Status.READY)
    assert health.not_ready_reason() == ""
