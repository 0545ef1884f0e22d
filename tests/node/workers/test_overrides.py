"""An operator's overrides of a service's settings outlast the version that was patched."""

import msgspec
import pytest
from msgspec.structs import replace
from tests.node.workers.registry_harness import LOCAL, Server

from perdure.node.registry.edits import (
    SettingsPatch,
    patch_service,
    remove_deployment,
    reset_service,
)
from perdure.node.registry.model import Registry, Service
from perdure.node.registry.overrides import SETTINGS, find_overrides
from perdure.node.workers.stand_ins import follow_workers


def patch(server: Server, **settings) -> None:
    server.registry, _ = patch_service(server.registry, "Mail", SettingsPatch(**settings))


def revisions(registry: Registry) -> list[tuple[bool, int | None]]:
    services = (each.services["Mail"] for each in registry.deployments.values())
    return [(each.public, each.options.abort_timeout_ms) for each in services]


def store_latest(server: Server, service: Service) -> None:
    latest = server.registry.deployments[server.registry.latest["Mail"]]
    changed = {latest.id: replace(latest, services={"Mail": service})}
    registry = replace(server.registry, deployments=server.registry.deployments | changed)
    server.registry = msgspec.msgpack.decode(msgspec.msgpack.encode(registry), type=Registry)


def patch_as_0_7_0(server: Server, **options) -> None:
    service = server.registry.service("Mail")
    store_latest(
        server, replace(service, public=False, options=replace(service.options, **options))
    )


def test_overrides_apply_to_every_version_until_they_are_reset() -> None:
    server = Server()
    server.connect(LOCAL, "1")
    patched = server.connect(LOCAL, "2")
    patch(server, public=False, abort_timeout_ms=4)
    patch(server, abort_timeout_ms=5)
    server.connect(LOCAL, "3", program="jobs", replaces=True, settings={"abort_timeout": 3})
    registry = remove_deployment(server.registry, patched.id)
    assert revisions(registry) == [(False, 5), (False, 5)]
    assert revisions(reset_service(registry, "Mail", ["public"])) == [(True, 5), (True, 5)]
    server.registry = reset_service(registry, "Mail", SETTINGS)
    server.connect(LOCAL, "4", program="jobs")
    assert revisions(server.registry) == [(True, None), (True, 3000), (True, None)]


def test_overrides_cost_no_write_when_a_worker_restarts() -> None:
    server = Server()
    server.connect(LOCAL, "1")
    patch(server, public=False, abort_timeout_ms=5)
    before = server.registry
    server.connect(LOCAL, "1")
    assert follow_workers(server.registry, (), may_fall_back=True) is before


@pytest.mark.parametrize("version", ["1", "2"])
@pytest.mark.parametrize("declared_s", [None, 3])
def test_overrides_of_0_7_0_are_recovered(version: str, declared_s: int | None) -> None:
    server = Server()
    server.connect(LOCAL, "1", settings={"abort_timeout": declared_s, "inactivity_timeout": 1})
    patch_as_0_7_0(server, abort_timeout_ms=5)
    settings = {"abort_timeout": declared_s, "inactivity_timeout": int(version)}
    server.connect(LOCAL, version, settings=settings)
    assert find_overrides(server.registry, "Mail") == {"public": False, "abort_timeout_ms": 5}
    reset = reset_service(server.registry, "Mail", SETTINGS)
    assert set(revisions(reset)) == {(True, declared_s and 3000)}


def test_service_stays_private_if_its_overrides_cannot_be_identified() -> None:
    server = Server()
    server.connect(LOCAL, "1", settings={"abort_timeout": 1})
    patch_as_0_7_0(server, abort_timeout_ms=5)
    server.connect(LOCAL, "2", settings={"abort_timeout": 2})
    assert revisions(server.registry)[-1] == (False, 2000)


def test_declared_settings_are_not_mistaken_for_overrides() -> None:
    server = Server()
    first = server.connect(LOCAL, "1", settings={"private": True, "abort_timeout": 1})
    store_latest(server, first.services["Mail"])
    server.connect(LOCAL, "2")
    assert revisions(server.registry) == [(False, 1000), (True, None)]


def test_edits_by_an_older_node_are_completed() -> None:
    server = Server()
    server.connect(LOCAL, "1")
    registered = server.connect(LOCAL, "2").services["Mail"]
    patch(server, public=False, abort_timeout_ms=5)
    store_latest(server, registered)
    server.registry = follow_workers(server.registry, (), may_fall_back=False)
    assert revisions(server.registry) == [(False, 5)] * 2
    patch_as_0_7_0(server, abort_timeout_ms=6)
    assert revisions(follow_workers(server.registry, (), may_fall_back=False)) == [(False, 6)] * 2
