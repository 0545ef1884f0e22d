"""Services move to a renamed program or project, and back again after a rollback."""

from types import SimpleNamespace

import pytest
from tests.node.workers.registry_harness import FIRST, LOCAL, Server

from perdure.core.errors import Conflict
from perdure.engine.tables.invocations import Pin
from perdure.node.invoker.session.route_choice import routes_among
from perdure.node.registry.catalogue import Catalogue, Defaults
from perdure.node.registry.model import Deployment
from perdure.node.registry.versions import Presence, find_successor, find_version, host_of
from perdure.node.schedules.declared import declared_schedules
from perdure.node.workers.stand_ins import follow_workers


def run_only(server: Server, *present: Deployment) -> Presence:
    presence = Presence()
    presence.connected.update(map(host_of, present))
    server.registry = follow_workers(server.registry, presence.connected, may_fall_back=True)
    return presence


def receiver(server: Server, *present: Deployment) -> str | None:
    presence = run_only(server, *present)
    return find_version(server.registry, "Mail", presence)


@pytest.mark.parametrize("how", [{"replaces": True}, {"is_beside": True}])
@pytest.mark.parametrize("renamed", ["program", "project"])
def test_work_follows_a_rename_and_its_rollback(renamed: str, how: dict) -> None:
    server = Server()
    old = server.connect(LOCAL, "1", schedule="1h", **{renamed: "shop"})
    schedules = declared_schedules(server.registry)
    new = server.connect(LOCAL, "2", schedule="1h", **{renamed: "store"}, **how)
    assert server.connect(LOCAL, "1", schedule="1h", **{renamed: "shop"}).id == old.id
    assert receiver(server, old, new) == new.id
    for gone, present in ((old, new), (new, old)):
        presence = run_only(server, present)
        assert find_version(server.registry, "Mail", presence) == present.id
        assert find_successor(server.registry, gone.id, "Mail", "who", presence, ()) == present.id
        assert declared_schedules(server.registry) == schedules
    assert receiver(server, old, new) == new.id


@pytest.mark.parametrize("program", ["main", "store"])
def test_either_name_can_be_deployed_after_a_rollback(program: str) -> None:
    server = Server()
    old = server.connect(LOCAL, "1")
    server.connect(LOCAL, "2", program="store", replaces=True)
    run_only(server, old)
    fixed = server.connect(LOCAL, "3", program=program)
    assert receiver(server, old, fixed) == fixed.id


def test_service_that_was_split_off_returns_only_on_request() -> None:
    server = Server()
    old = server.connect(LOCAL, "1", "Mail Stock")
    new = server.connect(LOCAL, "1", program="mail", replaces=True)
    server.connect(LOCAL, "1", "Mail Stock", is_beside=True)
    assert receiver(server, old) == new.id
    assert server.connect(LOCAL, "1", "Mail Stock", replaces=True).id == old.id
    assert receiver(server, old, new) == old.id


def test_former_owner_does_not_stand_in() -> None:
    server = Server()
    old = server.connect(FIRST, "1")
    new = server.connect(LOCAL, "1", program="store", replaces=True)
    assert receiver(server, old) == new.id


def test_restart_with_replace_does_not_draw_calls_to_an_older_version() -> None:
    server = Server()
    old, new, _ = (server.connect(LOCAL, version, replaces=True) for version in "121")
    assert receiver(server, old, new) == new.id


def test_other_programs_are_not_mistaken_for_renamed_ones() -> None:
    server = Server()
    server.connect(FIRST, "1")
    for caller, is_beside in ((FIRST, True), (LOCAL, False)):
        with pytest.raises(Conflict, match="--replace"):
            server.connect(caller, "1", program="store", is_beside=is_beside)
    importing = server.connect(LOCAL, "1", "Mail Stock", program="store", is_beside=True)
    assert [*importing.services] == ["Stock"]


def test_sticky_invocation_uses_whichever_name_its_host_runs() -> None:
    server = Server()
    old = server.connect(LOCAL, "1")
    new = server.connect(LOCAL, "2", program="store", replaces=True)
    catalogue = Catalogue(server.registry, Defaults())
    spec = SimpleNamespace(target=SimpleNamespace(service="Mail", handler="who"))
    row = SimpleNamespace(spec=spec, progress=SimpleNamespace(pin=Pin(old.id, 5)))
    for preferred, on_host in ((old, new), (new, old)):
        route = catalogue.pinned(preferred.id, "Mail", "who")
        ((chosen, _),) = routes_among(catalogue, row, route, [on_host.id])
        assert chosen.deployment_id == on_host.id
