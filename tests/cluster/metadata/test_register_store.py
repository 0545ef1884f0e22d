"""Guarantees of the metadata store, tested with every implementation.

etcd is included where it is installed (``apt-get install etcd-server``).
"""

import asyncio
import random
import shutil
from collections.abc import Generator
from pathlib import Path

import pytest
from tests.cluster.metadata.backends import (
    Backend,
    EtcdBackend,
    EtcdServer,
    LocalBackend,
    Opener,
    RaftBackend,
    SimLocalBackend,
)
from tests.simulation.harness.metadata.registers import (
    Found,
    Lost,
    Operation,
    Wrote,
    find_violation,
)
from tests.support.polling import until

from perdure.cluster.metadata.register_store import (
    METADATA_KEY_BYTES_MAX,
    Conflict,
    Registers,
    Versioned,
)
from perdure.core.errors import MetadataTooLarge
from perdure.core.limits import METADATA_VALUE_BYTES_MAX

BACKENDS = ["local", "local on a simulated disk", "raft"]
if shutil.which("etcd") is not None:
    BACKENDS.append("etcd")


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Generator[EtcdServer]:
    server = EtcdServer(tmp_path_factory.mktemp("etcd"))
    yield server
    server.stop()


@pytest.fixture(params=BACKENDS)
def backend(request: pytest.FixtureRequest, tmp_path: Path, etcd: EtcdServer) -> Backend:
    match request.param:
        case "local":
            return LocalBackend(tmp_path)
        case "local on a simulated disk":
            return SimLocalBackend()
        case "raft":
            return RaftBackend()
        case _:
            if etcd.process is None:
                etcd.start()
            return EtcdBackend(etcd.endpoint)


def test_unwritten_register_is_absent(backend: Backend) -> None:
    async def test(open_store: Opener) -> None:
        store = await open_store()
        assert await store.get("cluster") is None
        assert await store.cas("cluster", 1, b"x") == Conflict(None)
        assert await store.get("cluster") is None

    backend.run(test)


def test_versions_start_at_one_and_grow_by_one(backend: Backend) -> None:
    async def test(open_store: Opener) -> None:
        store = await open_store()
        for version in range(1, 5):
            expected = version - 1 or None
            written = Versioned(version, b"%d" % version)
            assert await store.cas("p/1", expected, written.value) == written
            assert await store.get("p/1") == written

    backend.run(test)


def test_cas_needs_the_expected_version(backend: Backend) -> None:
    async def test(open_store: Opener) -> None:
        store = await open_store()
        await store.cas("p/1", None, b"a")
        await store.cas("p/1", 1, b"b")
        for expected in (None, 1, 3):
            assert await store.cas("p/1", expected, b"c") == Conflict(2)
        assert await store.get("p/1") == Versioned(2, b"b")

    backend.run(test)


def test_registers_are_independent(backend: Backend) -> None:
    async def test(open_store: Opener) -> None:
        store = await open_store()
        for key in ("p/1", "p/11", "p", "nodes/1"):
            await store.cas(key, None, key.encode())
        for key in ("p/1", "p/11", "p", "nodes/1"):
            assert await store.get(key) == Versioned(1, key.encode())

    backend.run(test)


def test_registers_are_listed_by_prefix(backend: Backend) -> None:
    async def test(open_store: Opener) -> None:
        store = await open_store()
        assert await store.scan("") == {}
        for key in ("p/1", "p/11", "p", "nodes/1"):
            await store.cas(key, None, key.encode())
        await store.cas("p/1", 1, b"again")
        assert await store.scan("p/") == {
            "p/1": Versioned(2, b"again"),
            "p/11": Versioned(1, b"p/11"),
        }
        assert set(await store.scan("")) == {"p/1", "p/11", "p", "nodes/1"}

    backend.run(test)


def test_values_are_bytes_of_any_kind(backend: Backend) -> None:
    async def test(open_store: Opener) -> None:
        store = await open_store()
        for version, value in enumerate((b"", bytes(range(256)), b"x" * 100_000)):
            await store.cas("k", version or None, value)
            assert await store.get("k") == Versioned(version + 1, value)

    backend.run(test)


def test_too_large_registers_are_refused(backend: Backend) -> None:
    async def test(open_store: Opener) -> None:
        store = await open_store()
        for key, value in (
            ("k", bytes(METADATA_VALUE_BYTES_MAX + 1)),
            ("k" * (METADATA_KEY_BYTES_MAX + 1), b""),
        ):
            with pytest.raises(MetadataTooLarge):
                await store.cas(key, None, value)
        assert await store.scan("") == {}

    backend.run(test)


def test_registers_survive_a_restart(backend: Backend) -> None:
    async def test(open_store: Opener) -> None:
        store = await open_store()
        await store.cas("p/1", None, b"a")
        await store.cas("p/1", 1, b"b")
        await store.cas("audit/db.example%2E", None, b"a node has any name")
        again = await open_store()
        assert set(await again.scan("")) == {"p/1", "audit/db.example%2E"}
        assert await again.get("p/1") == Versioned(2, b"b")
        assert await again.cas("p/1", 2, b"c") == Versioned(3, b"c")

    backend.run(test)


def test_watch_hints_at_keys_below_its_prefix(backend: Backend) -> None:
    async def test(open_store: Opener) -> None:
        store = await open_store()
        hinted: list[str] = []
        unsubscribe = store.watch("p/", hinted.append)
        await store.cas("p/1", None, b"a")
        await store.cas("nodes/1", None, b"a")
        await store.cas("p/2", None, b"a")
        await store.cas("p/2", 7, b"never")
        await until(lambda: set(hinted) == {"p/1", "p/2"})
        unsubscribe()
        unsubscribe()
        hinted_later: list[str] = []
        store.watch("", hinted_later.append)
        await store.cas("p/3", None, b"a")
        await until(lambda: "p/3" in hinted_later)
        assert set(hinted) == {"p/1", "p/2"}

    backend.run(test)


@pytest.mark.slow
def test_concurrent_writers_lose_no_update(backend: Backend) -> None:
    async def add(store: Registers) -> None:
        for _ in range(20):
            while True:
                found = await store.get("counter")
                count = int(found.value) if found else 0
                await asyncio.sleep(0)
                expected = found.version if found else None
                if isinstance(await store.cas("counter", expected, b"%d" % (count + 1)), Versioned):
                    break

    async def test(open_store: Opener) -> None:
        store = await open_store()
        await asyncio.gather(*(add(store) for _ in range(5)))
        assert await store.get("counter") == Versioned(100, b"100")

    backend.run(test)


async def run_client(
    store: Registers, number: int, dice: random.Random, history: list[Operation]
) -> None:
    """Reads and writes at random, and records all responses with their times."""
    loop = asyncio.get_running_loop()
    known: dict[str, int | None] = {}
    for turn in range(30):
        key = dice.choice("ab")
        operation = Operation(key, loop.time())
        history.append(operation)
        if dice.random() < 0.4:
            found = await store.get(key)
            operation.response = Found((found.version, found.value) if found else None)
            known[key] = found.version if found else None
        else:
            operation.expected, operation.value = known.get(key), b"%d.%d" % (number, turn)
            match await store.cas(key, operation.expected, operation.value):
                case Versioned(version, _):
                    operation.response, known[key] = Wrote(version), version
                case Conflict(version):
                    operation.response, known[key] = Lost(version), version
                case _:
                    continue
        operation.responded_at = loop.time()


@pytest.mark.slow
def test_concurrent_clients_see_linearizable_registers(backend: Backend) -> None:
    async def test(open_store: Opener) -> None:
        store = await open_store()
        history: list[Operation] = []
        await asyncio.gather(
            *(run_client(store, number, random.Random(number), history) for number in range(4))
        )
        assert find_violation(history) is None
        assert sum(isinstance(operation.response, Wrote) for operation in history) > 20

    backend.run(test)
