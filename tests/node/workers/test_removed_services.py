"""A service loses its declared schedule only when it is deleted from its program's code."""

import pytest
from tests.node.workers.registry_harness import LOCAL, Server

from perdure.node.registry.edits import remove_deployment
from perdure.node.registry.versions import host_of
from perdure.node.schedules.declared import declared_schedules
from perdure.node.workers.removed_services import WorkerStart, mark_removed
from perdure.node.workers.stand_ins import follow_workers
from perdure.sdk.serving.placement import version_with


class Deploys(Server):
    def deploy(self, version, services, **options):
        return self.connect(LOCAL, version, services, schedule="1h", **options)

    def is_scheduled(self, *present, starts=None, may_remove=True):
        """Returns whether Mail has its schedule while only the versions in ``present`` run."""
        hosts = set(map(host_of, present))
        registry = follow_workers(self.registry, hosts, may_fall_back=may_remove)
        self.registry = mark_removed(registry, hosts, starts or {}, may_remove=may_remove)
        assert mark_removed(self.registry, hosts, {}, may_remove=may_remove) is self.registry
        return "Mail/who" in declared_schedules(self.registry)


@pytest.fixture
def server():
    return Deploys()


@pytest.mark.parametrize("prefix", ["", "1.0+build"])
def test_schedule_ends_with_the_last_old_worker_and_returns_with_a_rollback(server, prefix):
    old, new = server.deploy(f"{prefix}1", "Shop Mail"), server.deploy(f"{prefix}2", "Shop")
    assert server.is_scheduled(old, new)
    assert server.is_scheduled(new, may_remove=False)
    assert not server.is_scheduled(new)
    assert not server.is_scheduled()
    assert [*declared_schedules(server.registry)] == ["Shop/who"]
    assert server.is_scheduled(old, new, may_remove=False)


def test_disconnection_is_not_a_rollback(server):
    old, new = server.deploy("1", "Shop"), server.deploy("2", "Shop Mail")
    assert server.is_scheduled()
    assert server.is_scheduled(old, starts={old.id: WorkerStart(10), new.id: WorkerStart(20)})
    assert not server.is_scheduled(old, starts={old.id: WorkerStart(30), new.id: WorkerStart(20)})


@pytest.mark.parametrize("version", ["2", "2" * 127])
@pytest.mark.parametrize("may_announce_all", [True, False])
def test_selecting_other_services_removes_nothing(server, version, may_announce_all):
    server.deploy("1", "Shop Mail")
    if may_announce_all:
        server.deploy(version, "Shop Mail")
    assert server.is_scheduled(server.deploy(version_with(version, ["Shop"]), "Shop"))


def test_removal_is_detected_if_all_workers_select_services(server):
    server.deploy("1", "Shop Gpu Mail")
    server.deploy("1+Mail", "Mail")
    server.deploy("2", "Shop Gpu")
    assert not server.is_scheduled(server.deploy("2+Shop", "Shop"))


def test_moved_service_keeps_its_schedule_without_workers(server):
    server.deploy("1", "Shop Mail")
    server.deploy("1", "Mail", program="mail", replaces=True)
    assert server.is_scheduled(server.deploy("2", "Shop"))


@pytest.mark.parametrize(("version", "services"), [("1", "Shop"), ("2", "Unrelated")])
def test_other_settings_and_namesakes_remove_nothing(server, version, services):
    server.deploy("1", "Shop Mail")
    assert server.is_scheduled(server.deploy(version, services))


def test_deleting_the_last_version_does_not_revive_an_older_schedule(server):
    server.deploy("1", "Shop Mail")
    last = server.deploy("2", "Shop Mail")
    assert not server.is_scheduled(server.deploy("3", "Shop"))
    server.registry = remove_deployment(server.registry, last.id)
    assert not server.is_scheduled()


def test_node_can_rename_its_only_service(server):
    server.deploy("1", "Mail")
    new = server.deploy("2", "Post")
    assert not server.is_scheduled(new, starts={new.id: WorkerStart(10, is_supervised=True)})
