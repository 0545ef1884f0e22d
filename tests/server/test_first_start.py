"""A single node is healthy while it restores, and can be stopped meanwhile."""

import asyncio
import threading
from collections.abc import Callable
from pathlib import Path

import pytest
from tests.support.calls import request

from perdure.admin.metrics.listener_statistics import Listener
from perdure.core.task_supervisor import Supervisor
from perdure.node.config.cluster_settings import ClusterConfig
from perdure.node.config.model import Config
from perdure.node.config.values import Address
from perdure.server.first_start import has_data
from perdure.server.node import Node


def test_slow_restore_reports_health_and_progress(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    began, released = threading.Event(), threading.Event()

    def restore_slowly(_: Config, on_progress: Callable[[str], None]) -> None:
        on_progress("halfway")
        began.set()
        released.wait()

    monkeypatch.setattr("perdure.server.first_start._restore", restore_slowly)
    cluster = ClusterConfig(restore_from=f"file://{tmp_path}/bucket")
    config = Config(base_dir=tmp_path, bind_address=Address("127.0.0.1", 0), cluster=cluster)

    async def work() -> None:
        node = Node(config, Supervisor())
        start = asyncio.create_task(node.start())
        assert await asyncio.to_thread(began.wait, 30)
        port = int(node._listeners.urls[Listener.NODE].rstrip("/").rpartition(":")[2])
        assert (await request(port, "GET", "/health")).status == 200
        ready = await request(port, "GET", "/ready")
        assert (ready.status, ready.json()["waits_for"]) == (503, ["halfway"])
        node.cancel_start()
        await asyncio.wait([start])
        await node.stop(is_clean=False)
        await node._listeners.aclose()

    try:
        asyncio.run(work())
    finally:
        released.set()
    assert not has_data(config)
