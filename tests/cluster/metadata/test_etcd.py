"""etcd as the metadata store: restarts, authentication, watches.

Some tests need ``etcd`` installed.
"""

import asyncio
import shutil
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
from tests.cluster.metadata.backends import EtcdServer
from tests.support.polling import until
from tests.support.ports import free_port

from perdure.cluster.metadata import etcd
from perdure.cluster.metadata.etcd import EtcdMetadata, EtcdSettings
from perdure.cluster.metadata.register_store import Unknown, Versioned
from perdure.core.clock import SystemClock
from perdure.core.errors import MetadataNotEmpty, MetadataUnavailable
from perdure.core.secret import Secret
from perdure.proto import etcd_pb2 as pb

Scenario = Callable[[EtcdServer, EtcdMetadata], Coroutine[Any, Any, None]]


def run_scenario(
    folder: Path,
    scenario: Scenario,
    user: str | None = None,
    passwords: Sequence[str] = ("secret",),
) -> None:
    """Runs a scenario with a running etcd. The first endpoint is a closed port.

    The last one of ``passwords`` is in the file that the settings name.
    """
    folder.mkdir(exist_ok=True)
    server = EtcdServer(folder)

    async def main() -> None:
        endpoints = [f"127.0.0.1:{free_port()}", server.endpoint]

        def read_settings() -> EtcdSettings:
            return EtcdSettings(endpoints=endpoints, user=user, password=Secret(passwords[-1]))

        store = EtcdMetadata(read_settings(), SystemClock(), read_settings)
        try:
            await scenario(server, store)
        finally:
            await store.aclose()

    server.start()
    try:
        asyncio.run(main())
    finally:
        server.stop()


def store_reconnects_after_an_etcd_restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(etcd, "METADATA_CALL_MS", 3_000)

    async def scenario(server: EtcdServer, store: EtcdMetadata) -> None:
        assert await store.cas("a", None, b"1") == Versioned(1, b"1")
        server.stop()
        with pytest.raises(MetadataUnavailable):
            await store.get("a")
        assert await store.cas("a", 1, b"2") == Unknown()
        server.start_again()
        async with asyncio.timeout(30):
            while True:
                try:
                    found = await store.get("a")
                    break
                except MetadataUnavailable:
                    continue
        assert found == Versioned(1, b"1")  # the second write never reached etcd
        assert await store.cas("a", 1, b"3") == Versioned(2, b"3")

    run_scenario(tmp_path, scenario)


def store_authenticates_and_renews_its_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd, "METADATA_CALL_MS", 3_000)

    async def scenario(server: EtcdServer, store: EtcdMetadata) -> None:
        assert await store.cas("open", None, b"1") == Versioned(1, b"1")  # authentication is off
        server.require_password("me", "secret", "perdure/")
        async with asyncio.timeout(30):
            while True:
                try:
                    found = await store.get("open")
                    break
                except MetadataUnavailable:
                    continue
        assert found == Versioned(1, b"1")
        server.control_as("root", "secret", "auth/user/changepw", name="me", password="secret")
        # All tokens are invalid now; the store gets a new one.
        assert await store.cas("open", 1, b"2") == Versioned(2, b"2")
        is_hinted = asyncio.Event()
        store.watch("open", lambda key: is_hinted.set())
        async with asyncio.timeout(30):
            await is_hinted.wait()
        server.control_as("root", "secret", "auth/user/changepw", name="me", password="other")
        for call in (store.get("open"), store.cas("open", 2, b"3")):
            with pytest.raises(MetadataUnavailable, match=r"check etcd.user \(me\)"):
                await call
        password.append("other")  # the operator writes the new one into the file
        assert await store.cas("open", 2, b"3") == Versioned(3, b"3")

    password = ["secret"]
    run_scenario(tmp_path, scenario, "me", password)


def refused_writes_have_a_reason(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ETCD_QUOTA_BACKEND_BYTES", "200000")

    async def fill(server: EtcdServer, store: EtcdMetadata) -> None:
        await store.check_writable()
        assert await store.get("cluster") is None
        with pytest.raises(MetadataUnavailable, match=r"space exceeded\): compact and defragment"):
            for number in range(1_000):
                await store.cas(f"p/{number}", None, bytes(50_000))
        with pytest.raises(MetadataUnavailable, match="alarm disarm"):
            await store.check_writable()
        assert await store.get("p/0") is not None
        await until(store.member_statuses, lambda found: found[1].alarm == "NOSPACE")

    run_scenario(tmp_path / "full", fill)
    monkeypatch.delenv("ETCD_QUOTA_BACKEND_BYTES")

    async def restrict(server: EtcdServer, store: EtcdMetadata) -> None:
        server.require_password("me", "secret", "perdure/", "READ")
        assert await store.get("a") is None
        for call in (store.cas("a", None, b""), store.check_writable()):
            with pytest.raises(MetadataUnavailable, match="write the keys under 'perdure/'"):
                await call

    run_scenario(tmp_path / "read-only", restrict, "me")


def import_keeps_versions(tmp_path: Path) -> None:
    registers = {"cluster": Versioned(1, b"c"), "p/0": Versioned(5, b"0"), "x": Versioned(2, b"")}

    async def scenario(server: EtcdServer, store: EtcdMetadata) -> None:
        await store.import_registers(registers)
        assert await store.scan("") == registers
        with pytest.raises(MetadataNotEmpty):
            await store.import_registers(registers)
        unreachable, here = await store.member_statuses()
        assert unreachable.failure is not None
        assert (here.name, here.failure, here.is_leader) == (server.endpoint, None, True)
        assert here.has_leader and here.term > 0 and here.detail.startswith("etcd 3.")

    run_scenario(tmp_path, scenario)


class QuietServer:
    """An etcd without any changes. With ``ends`` it aborts each watch."""

    def __init__(self, *, ends: bool = False) -> None:
        self.watches = 0
        self._begun = asyncio.Semaphore(0)
        self._ends = ends
        self._server = grpc.aio.server()

    async def start(self) -> str:
        make_watch: Any = grpc.stream_stream_rpc_method_handler
        make_range: Any = grpc.unary_unary_rpc_method_handler
        watch = make_watch(self._watch, pb.WatchRequest.FromString, etcd.serialize)
        look = make_range(self._range, pb.RangeRequest.FromString, etcd.serialize)
        self._server.add_generic_rpc_handlers(
            (
                grpc.method_handlers_generic_handler("etcdserverpb.Watch", {"Watch": watch}),
                grpc.method_handlers_generic_handler("etcdserverpb.KV", {"Range": look}),
            )
        )
        port = self._server.add_insecure_port("127.0.0.1:0")
        await self._server.start()
        return f"127.0.0.1:{port}"

    async def wait(self, watches: int) -> None:
        """Waits until this many more watches have started."""
        for _ in range(watches):
            await self._begun.acquire()

    async def stop(self) -> None:
        await self._server.stop(None)

    async def _watch(self, _: object, context: Any) -> None:
        self.watches += 1
        self._begun.release()
        # Like etcd, respond only to a request. If a response and the end of the call both overtake
        # the request, grpc's client fails the write and then keeps a task forever.
        await context.read()
        await context.write(pb.WatchResponse())
        if self._ends:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "etcdserver: no leader")
        await context.read()  # blocks: the client sends no second message

    async def _range(self, _: object, __: object) -> Any:
        return pb.RangeResponse()


def test_idle_watch_stays_at_its_endpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    """The next endpoint may be dead, and all requests would have to wait for it."""
    monkeypatch.setattr(etcd, "METADATA_WATCH_MS", 20)

    async def main() -> None:
        here, there = QuietServer(), QuietServer()
        endpoints = [await here.start(), await there.start()]
        store = EtcdMetadata(EtcdSettings(endpoints=endpoints), SystemClock())
        store.watch("", lambda key: None)
        async with asyncio.timeout(20):
            await here.wait(3)
        await store.aclose()
        await here.stop()
        await there.stop()
        assert there.watches == 0

    asyncio.run(main())


@pytest.mark.slow
def test_ended_watch_leaves_no_tasks() -> None:
    async def main() -> None:
        server = QuietServer(ends=True)
        store = EtcdMetadata(EtcdSettings(endpoints=[await server.start()]), SystemClock())
        store.watch("", lambda key: None)
        async with asyncio.timeout(20):
            await server.wait(3)
        await store.aclose()
        await server.stop()
        # While a call runs, both sides have short-lived tasks, so only the final count is stable.
        await until(asyncio.all_tasks, lambda tasks: tasks == {asyncio.current_task()})

    asyncio.run(main())


if shutil.which("etcd") is not None:
    test_store_reconnects_after_an_etcd_restart = pytest.mark.slow(
        store_reconnects_after_an_etcd_restart
    )
    test_store_authenticates_and_renews_its_token = pytest.mark.slow(
        store_authenticates_and_renews_its_token
    )
    test_import_keeps_versions = pytest.mark.slow(import_keeps_versions)
    test_refused_writes_have_a_reason = pytest.mark.slow(refused_writes_have_a_reason)
