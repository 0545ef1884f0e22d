"""Start and stop of a node's process, with failures in between."""

import asyncio
import os
import shutil
import signal
import threading
from contextlib import closing
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from msgspec.structs import replace
from tests.support.calls import post_json
from tests.support.node_config import loopback_config

from perdure.admin.metrics.listener_statistics import Listener
from perdure.cli.local_node import socket_in
from perdure.core.errors import InvalidConfiguration, PerdureError
from perdure.core.task_supervisor import Supervisor
from perdure.node.builtin.services import BuiltinHandler
from perdure.node.config.values import Address
from perdure.node.ingress.application import IngressApplication
from perdure.server.node import Node
from perdure.server.process import _run_until_stopped
from perdure.server.process_signals import stop_signals
from perdure.server.ready_info import ReadyInfo
from perdure.storage.wal import Wal


def test_failed_log_write_ends_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Partitions wait for their first record without a timeout, so the failure has to end it."""

    def fail(_: Wal) -> None:
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(Wal, "sync", fail)
    assert (
        asyncio.run(
            asyncio.wait_for(_run_until_stopped(loopback_config(tmp_path), None, False), 20)
        )
        == 1
    )


@pytest.mark.slow
def test_second_signal_skips_drain(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    limits: list[int] = []
    ended = asyncio.Event()

    async def drain(_: IngressApplication, limit_ms: int) -> None:
        """Waits like for a request that never ends."""
        limits.append(limit_ms)
        if limit_ms == 0:
            ended.set()
        else:
            signal.raise_signal(signal.SIGINT)
        await ended.wait()

    def on_ready(_: ReadyInfo) -> None:
        signal.raise_signal(signal.SIGINT)

    monkeypatch.setattr(IngressApplication, "drain", drain)
    config = loopback_config(tmp_path)
    assert asyncio.run(asyncio.wait_for(_run_until_stopped(config, on_ready, False), 20)) == 0
    assert limits == [config.shutdown_timeout_ms, 0]


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT])
def test_signals_stop_cleanly_or_log_a_report(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, number: signal.Signals
) -> None:
    def on_ready(_: ReadyInfo) -> None:
        for each in (signal.SIGUSR1, signal.SIGUSR2, number):
            signal.raise_signal(each)

    config = loopback_config(tmp_path)
    # Shells start programs in the background with some of these signals ignored.
    before = signal.signal(number, signal.SIG_DFL)
    try:
        assert asyncio.run(asyncio.wait_for(_run_until_stopped(config, on_ready, False), 20)) == 0
    finally:
        signal.signal(number, before)
    found = [(record.message, vars(record)["fields"]) for record in caplog.records]
    settings = {each["key"]: each["value"] for name, each in found if name == "process.setting"}
    assert settings["ingress.bind-address"] == "127.0.0.1:0"
    assert "retry.interval-max" not in settings  # it has its default
    assert [each for name, each in found if name == "process.tasks" and each["count"] >= 1]


def test_ignored_hangup_stays_ignored() -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        assert signal.SIGHUP not in stop_signals()
    finally:
        signal.signal(signal.SIGHUP, before)
    assert signal.SIGHUP in stop_signals()


@pytest.mark.slow
def test_other_node_name_is_reported(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    def stop(_: ReadyInfo) -> None:
        signal.raise_signal(signal.SIGTERM)

    def start(name: str) -> list[str]:
        caplog.clear()
        config = replace(loopback_config(tmp_path), node_name=name)
        assert asyncio.run(asyncio.wait_for(_run_until_stopped(config, stop, False), 20)) == 0
        found = [vars(each)["fields"] for each in caplog.records if each.message == "data.empty"]
        return [fields["advice"] for fields in found]

    assert start("node-1") == []
    assert start("renamed") == ["to continue with that data, set node-name = node-1"]
    assert start("node-1") == start("renamed") == []


def test_other_node_name_is_reported_before_joining_a_cluster(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    old = tmp_path / "node-1"
    old.mkdir()
    (old / "MARKER").touch()
    config = replace(loopback_config(tmp_path), node_name="renamed")
    members = (("node-1", "127.0.0.1:1"),)
    everywhere = replace(config.cluster, members=members, bind_address=Address("", 5123))
    clustered = replace(config, cluster=everywhere)  # is refused: it has no address for the others

    def reported() -> bool:
        caplog.clear()
        with pytest.raises(InvalidConfiguration):
            asyncio.run(asyncio.wait_for(_run_until_stopped(clustered, None, False), 20))
        return "data.empty" in caplog.messages

    assert reported()
    (old / "LOCK").write_text(f"{os.getppid()}\n")  # it runs, so it is another node
    assert not reported()


@pytest.mark.slow
def test_only_owner_can_read_data(tmp_path: Path) -> None:
    """An earlier release has made the node's folder with the usual permissions."""
    config = loopback_config(tmp_path / "new" / "base")
    folder = config.base_dir / config.node_name
    mask = os.umask(0)
    try:
        folder.mkdir(0o775, parents=True)
        ready: list[ReadyInfo] = []

        def stop(info: ReadyInfo) -> None:
            ready.append(info)
            signal.raise_signal(signal.SIGTERM)

        assert asyncio.run(asyncio.wait_for(_run_until_stopped(config, stop, False), 20)) == 0
    finally:
        os.umask(mask)
    assert ready
    made = [folder, *folder.rglob("*")]
    assert len(made) > 5
    assert [path for path in made if path.stat().st_mode & 0o077] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("older", "error"), [("metadata/p.0", "MetadataRegressed"), ("wal", "StoreAheadOfLog")]
)
def test_inconsistent_data_keeps_ingress_closed(older: str, error: str, tmp_path: Path) -> None:
    async def run() -> None:
        node = Node(loopback_config(tmp_path), Supervisor())
        await node.start()
        await node.stop(is_clean=True)

    async def scenario() -> None:
        await run()
        kept, present = tmp_path / "kept", tmp_path / "node-1" / older
        (shutil.copytree if present.is_dir() else shutil.copy)(present, kept)
        await run()
        shutil.rmtree(present) if present.is_dir() else present.unlink()
        kept.rename(present)
        node = Node(loopback_config(tmp_path), Supervisor())
        with pytest.raises(PerdureError) as refused:
            await node.start()
        assert type(refused.value).__name__ == error
        assert list(node._listeners.urls) == [Listener.NODE]
        await node.stop(is_clean=False)

    asyncio.run(scenario())


def test_unusable_setting_keeps_ingress_closed(tmp_path: Path) -> None:
    async def scenario() -> None:
        config = loopback_config(tmp_path)
        missing = tmp_path / "missing.pem"
        invoker = replace(config.invoker, request_identity_private_key_pem_file=missing)
        node = Node(replace(config, invoker=invoker), Supervisor())
        with pytest.raises(PerdureError, match=r"missing\.pem"):
            await node.start()
        assert list(node._listeners.urls) == [Listener.NODE]
        await node.stop(is_clean=False)

    asyncio.run(scenario())


@pytest.mark.slow
def test_ingress_serves_calls_while_admin_api_loads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_loading, may_finish = threading.Event(), threading.Event()

    def block(_: object) -> None:
        is_loading.set()
        may_finish.wait(60)

    async def answer(_: object) -> bytes:
        return b"1"

    async def scenario() -> None:
        supervisor = Supervisor()
        node = Node(loopback_config(tmp_path), supervisor)
        node.builtin.add("Sample", {"answer": BuiltinHandler(function=answer)})
        start = asyncio.ensure_future(node.start())
        try:
            assert await asyncio.to_thread(is_loading.wait, 60)
            port = urlsplit(node._listeners.ingress_url()).port
            assert (await post_json(port, "/Sample/answer", {})).body == b"1"
            assert not start.done()
        finally:
            may_finish.set()
            await start
            await node.stop(is_clean=True)
            await supervisor.aclose()

    monkeypatch.setattr("perdure.server.node.preload", block)
    asyncio.run(scenario())


@pytest.mark.slow
def test_signal_stops_node_while_admin_api_loads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "perdure.server.node.preload", lambda _: os.kill(os.getpid(), signal.SIGTERM)
    )
    running = _run_until_stopped(loopback_config(tmp_path), None, False)
    assert asyncio.run(asyncio.wait_for(running, 60)) == 0


def test_command_waits_while_the_admin_api_loads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_loading, may_finish = threading.Event(), threading.Event()

    def load_slowly(_: object) -> None:
        is_loading.set()
        may_finish.wait()

    monkeypatch.setattr("perdure.server.node.preload", load_slowly)
    config = loopback_config(tmp_path)

    async def work() -> bytes:
        node = Node(config, Supervisor())
        start = asyncio.create_task(node.start())
        try:
            assert await asyncio.to_thread(is_loading.wait, 30)
            path = socket_in(config.base_dir, config.node_name)
            assert path is not None
            reader, writer = await asyncio.open_unix_connection(path)
            with closing(writer):
                writer.write(b"GET /deployments HTTP/1.1\r\nHost: localhost\r\n\r\n")
                may_finish.set()
                return await reader.readline()
        finally:
            may_finish.set()
            await start
            await node.stop(is_clean=True)

    assert asyncio.run(work()).split()[1] == b"200"
