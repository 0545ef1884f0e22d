"""The registry in the metadata: storage, concurrent edits, notifications."""

import asyncio
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace
from tests.node.registry.builders import candidate, offers

from perdure.cluster.metadata.file_store import FileMetadata
from perdure.cluster.metadata.register_store import CasOutcome, Conflict
from perdure.core.errors import DeploymentNotFound, MetadataConflict
from perdure.core.limits import REGISTER_REFRESH_MS
from perdure.node.registry.catalogue import Defaults
from perdure.node.registry.edits import register, remove_deployment
from perdure.node.registry.model import OnMaxAttempts, OutputRules, Registry, RetryOptions
from perdure.node.registry.registry_store import RegistryStore
from perdure.storage.disk import OsDisk


def test_store_and_load(tmp_path: Path) -> None:
    async def scenario() -> None:
        store = RegistryStore(FileMetadata(OsDisk(tmp_path)), Defaults())
        await store.load()
        first = candidate(1, offers("A"))
        await store.change(lambda registry: register(registry, first).registry)
        again = RegistryStore(FileMetadata(OsDisk(tmp_path)), Defaults())
        await again.load()
        assert again.registry == store.registry
        assert again.catalogue.latest("A", "run") is not None

    asyncio.run(scenario())


def test_registry_of_an_older_release() -> None:
    stored: dict[str, object] = {
        "id": "dp_1",
        "uri": "http://h/",
        "http_version": "HTTP/2.0",
        "is_bidirectional": True,
        "protocol_version_min": 5,
        "protocol_version_max": 6,
        "created_at_ms": 1,
        "services": {},
    }
    value = msgspec.msgpack.encode({"deployments": {"dp_1": stored}, "latest": {}})
    registry = msgspec.msgpack.decode(value, type=Registry)
    deployment = registry.deployments["dp_1"]
    assert (deployment.function, deployment.address) == (None, "http://h/")
    # A deployment without a function is stored without that field.
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(registry))["deployments"]["dp_1"] == stored


def test_retry_options_are_stored_under_their_first_names() -> None:
    """Nodes of two releases read and write them during an upgrade."""
    options = RetryOptions(1, 2.5, 3, 4, OnMaxAttempts.KILL)
    stored = {
        "initial_interval_ms": 1,
        "factor": 2.5,
        "interval_ms_max": 3,
        "attempts_max": 4,
        "on_max_attempts": "Kill",
    }
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(options)) == stored
    assert msgspec.convert(stored, RetryOptions) == options


@pytest.mark.slow
def test_large_registry_is_compressed(tmp_path: Path) -> None:
    """All releases of a service are in one register."""
    offered = offers("A")
    (service,) = offered.services
    schema = b'{"description": "%s"}' % (b"long " * 1000)
    handler = replace(service.handlers["run"], output=OutputRules(json_schema=schema))
    offered = replace(offered, services=(replace(service, handlers={"run": handler}),))

    def release(registry: Registry) -> Registry:
        for number in range(300):
            registry = register(registry, candidate(number, offered)).registry
        return registry

    async def scenario() -> None:
        metadata = FileMetadata(OsDisk(tmp_path))
        store = RegistryStore(metadata, Defaults())
        await store.change(release)
        again = RegistryStore(metadata, Defaults())
        await again.load()
        assert again.registry == store.registry
        assert len(again.registry.deployments) == 300

    asyncio.run(scenario())


def test_concurrent_edits_of_two_nodes_are_both_kept(tmp_path: Path) -> None:
    async def scenario() -> None:
        metadata = FileMetadata(OsDisk(tmp_path))
        one, two = RegistryStore(metadata, Defaults()), RegistryStore(metadata, Defaults())
        notifications: list[str] = []
        two.on_change(lambda: notifications.append("two"))
        await one.change(lambda registry: register(registry, candidate(1, offers("A"))).registry)
        await two.change(lambda registry: register(registry, candidate(2, offers("B"))).registry)
        assert set(two.registry.latest) == {"A", "B"}
        assert notifications

    asyncio.run(scenario())


def test_change_between_loading_and_following_is_found_at_once(tmp_path: Path) -> None:
    async def scenario() -> None:
        metadata = FileMetadata(OsDisk(tmp_path))
        one, two = (RegistryStore(metadata, Defaults()) for _ in range(2))
        await two.load()
        await one.change(lambda registry: register(registry, candidate(1, offers("A"))).registry)
        found = asyncio.Event()
        two.on_change(found.set)
        following = asyncio.create_task(two.follow())
        async with asyncio.timeout(REGISTER_REFRESH_MS / 2000):
            await found.wait()
        following.cancel()
        assert two.catalogue.latest("A", "run") is not None

    asyncio.run(scenario())


def test_refused_edit_changes_nothing(tmp_path: Path) -> None:
    async def scenario() -> None:
        store = RegistryStore(FileMetadata(OsDisk(tmp_path)), Defaults())
        notifications: list[str] = []
        store.on_change(lambda: notifications.append("changed"))
        with pytest.raises(DeploymentNotFound):
            await store.change(lambda registry: remove_deployment(registry, "dp_1"))
        assert store.registry == Registry() and not notifications

    asyncio.run(scenario())


class _Contended(FileMetadata):
    """Metadata in which another node always changes the register first."""

    async def cas(self, key: str, expected: int | None, value: bytes) -> CasOutcome:
        return Conflict(expected)


def test_permanent_conflict(tmp_path: Path) -> None:
    async def scenario() -> None:
        store = RegistryStore(_Contended(OsDisk(tmp_path)), Defaults())
        with pytest.raises(MetadataConflict):
            await store.change(lambda registry: registry)

    asyncio.run(scenario())
