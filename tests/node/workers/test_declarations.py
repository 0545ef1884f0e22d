"""Changed declarations take effect, even if the program's version is the same."""

import asyncio

import pytest
from msgspec.structs import replace
from tests.node.workers.registry_harness import LOCAL, Server

from perdure import Pool, Retry
from perdure.node.config.declared_limits import declared_rules
from perdure.node.registry.digests import with_digest
from perdure.node.registry.edits import SettingsPatch, make_latest, patch_service
from perdure.node.registry.model import Deployment, InputRules
from perdure.node.registry.versions import Presence, find_successor, find_version, host_of
from perdure.node.workers.stand_ins import follow_workers
from perdure.proto.step_marks import AT_MOST_ONCE_METADATA
from perdure.sdk.steps.step_options import DeclaredSteps
from perdure.server.setup.latest_revisions import LatestRevisions


def connect(server: Server, limit: int, version: str = "1") -> Deployment:
    return server.connect(LOCAL, version, pools=Pool("api", concurrency=limit))


def limit_with(server: Server, *present: Deployment, may_fall_back: bool = True) -> int | None:
    hosts = set(map(host_of, present))
    server.registry = follow_workers(server.registry, hosts, may_fall_back=may_fall_back)
    return declared_rules(server.registry)["@api"].concurrency


@pytest.mark.parametrize(
    "options",
    [
        {"deadline": 60},
        {"labels": {"region": "eu"}},
        {"schedule": "0 3 * * *"},
        {"retention": 60},
        {"retry": Retry(tries=2)},
    ],
)
def test_other_options_are_another_deployment(options: dict) -> None:
    server = Server()
    first, second = server.connect(LOCAL, "1"), server.connect(LOCAL, "1", **options)
    assert server.registry.latest["Mail"] == second.id != first.id
    before = server.registry
    assert (server.connect(LOCAL, "1"), server.connect(LOCAL, "1", **options)) == (first, second)
    assert server.registry is before


@pytest.mark.parametrize("has_digest", [True, False])
def test_restart_preserves_an_operators_override(has_digest: bool) -> None:
    server = Server()
    first = connect(server, 50)
    if not has_digest:
        stored = replace(first, services={"Mail": replace(first.services["Mail"], digest="")})
        server.registry = replace(server.registry, deployments={first.id: stored})
    patch = SettingsPatch(public=False, abort_timeout_ms=5)
    server.registry, _ = patch_service(server.registry, "Mail", patch)
    again = connect(server, 50)
    assert again.id == first.id and not again.services["Mail"].public
    assert again.services["Mail"].digest == first.services["Mail"].digest
    assert connect(server, 2).id != first.id


def test_workers_may_differ_in_their_at_most_once_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    server, deployments = Server(), []
    for is_declared in (False, True, False):
        monkeypatch.setattr(DeclaredSteps, "any_at_most_once", is_declared)
        deployments.append(server.connect(LOCAL, "1"))
    assert len({each.id for each in deployments}) == 1
    handlers = (each.services["Mail"].handlers["who"] for each in deployments)
    assert [AT_MOST_ONCE_METADATA in each.metadata for each in handlers] == [False, True, True]


def test_defaults_in_schemas_are_not_compared() -> None:
    service = connect(Server(), 50).services["Mail"]

    def digest(schema: bytes) -> str:
        handler = replace(service.handlers["who"], input=InputRules(json_schema=schema))
        return with_digest(replace(service, handlers={"who": handler})).digest

    assert digest(b'{"default": 1}') == digest(b'{"default": 2}') != digest(b'{"type": "string"}')


@pytest.mark.parametrize("version", ["1", "2"])
def test_declarations_follow_a_rolling_restart_and_a_rollback(version: str) -> None:
    server = Server()
    old, new = connect(server, 50), connect(server, 2, version)
    connect(server, 50)  # an old replica restarts
    assert limit_with(server, old, new) == limit_with(server, new) == limit_with(server) == 2
    assert limit_with(server, old, may_fall_back=False) == 2
    assert limit_with(server, old) == limit_with(server) == 50
    presence = Presence()
    presence.connected.add(host_of(old))
    assert find_successor(server.registry, new.id, "Mail", "who", presence, ()) == old.id
    presence.connected.add(host_of(new))
    assert find_version(server.registry, "Mail", presence) == new.id
    assert limit_with(server, old, new, may_fall_back=False) == 2


def test_operators_choice_returns_with_its_workers() -> None:
    server = Server()
    old, new = connect(server, 50), connect(server, 2)
    server.registry = make_latest(server.registry, "Mail", old.id)
    assert limit_with(server, old, new) == 50
    assert limit_with(server, new) == 2
    assert limit_with(server, old, new) == 50


def test_rollback_of_code_alone_costs_no_write() -> None:
    server = Server()
    old, _ = connect(server, 50), connect(server, 50, "2")
    assert follow_workers(server.registry, {host_of(old)}, may_fall_back=True) is server.registry


class _Store:
    """One node's view of a registry that several nodes share."""

    def __init__(self, server: Server, listeners: list, *present: Deployment) -> None:
        self._server, self._listeners = server, listeners
        self.on_change = listeners.append
        self.presence = Presence()
        self.presence.connected.update(map(host_of, present))
        self.writes = 0

    @property
    def registry(self):
        return self._server.registry

    async def change(self, edit) -> None:
        self.writes += 1
        self._server.registry = edit(self.registry)
        for listener in self._listeners:
            listener()
        await asyncio.sleep(0)


def test_nodes_that_see_different_workers_settle_on_the_newest() -> None:
    server, listeners = Server(), []
    old, new = connect(server, 50), connect(server, 2)
    stores = _Store(server, listeners, old), _Store(server, listeners, old, new)

    async def settle() -> None:
        tasks = []
        first, _ = (
            LatestRevisions(
                store, lambda _, work: tasks.append(asyncio.create_task(work)), lambda: True
            )
            for store in stores
        )
        first.on_workers_changed(has_left=True)
        for _ in range(50):
            await asyncio.sleep(0)

    asyncio.run(settle())
    assert [store.writes for store in stores] == [1, 1]
    assert server.registry.latest["Mail"] == new.id
