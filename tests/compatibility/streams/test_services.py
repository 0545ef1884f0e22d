"""Services of Restate's SDK publish, and their readers see only what counts."""

import asyncio
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.compatibility.conformance.server import Server
from tests.support.calls import post_json, request
from tests.support.child_process import ChildProcess
from tests.support.polling import wait_for
from tests.support.ports import free_port, is_listening

_FOLDER = Path(__file__).parent


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    server = Server(tmp_path / "server")
    server.start()
    yield server
    server.kill()


@pytest.mark.slow
def test_failed_step_is_taken_back_and_calls_stay(server: Server, tmp_path: Path) -> None:
    port = free_port()
    command = [sys.executable, "-m", "hypercorn", "-b", f"127.0.0.1:{port}", "publisher:app"]
    service = ChildProcess(command, {}, tmp_path / "service.log", _FOLDER)
    ingress = int(server.ingress.url.rpartition(":")[2])
    admin = int(server.admin.url.rpartition(":")[2])

    async def scenario() -> None:
        added = await post_json(admin, "/deployments", {"uri": f"http://127.0.0.1:{port}"})
        assert added.status == 201
        sent = await post_json(ingress, "/Publisher/speak/send", ["one", "two"])
        path = f"/perdure/streams/{sent.json()['invocationId']}"
        events = await request(ingress, "GET", f"{path}?offset=-1&live=sse&rewind=true")
        assert '"status":"succeeded"' in events.body.decode()
        text = await request(ingress, "GET", path)
        assert text.json() == [{"note": "begin"}, "one", "two", {"note": "end"}]
        assert text.headers["x-perdure-status"] == "succeeded"
        lists = ("", "?service=perdure.Streams", f"?caller={sent.json()['invocationId']}")
        found = [await request(admin, "GET", f"/perdure/invocations{each}") for each in lists]
        targets = [{row["service"] for row in each.json()["invocations"]} for each in found]
        assert targets == [{"Publisher"}, {"perdure.Streams"}, {"perdure.Streams"}]

    service.start()
    try:
        wait_for(lambda: is_listening(port), what="service listening")
        asyncio.run(scenario())
    finally:
        service.kill()
