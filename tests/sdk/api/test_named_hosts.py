"""``using(host=...)``: a call waits for its host, and doesn't delay calls to other hosts."""

import asyncio
import json
import re
import subprocess
import sys
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest
from tests.sdk.connected_processes import Server, server, worker_on_host
from tests.support.polling import wait_for
from tests.support.ports import free_port

from perdure import Cancelled, Service, SyncClient, TerminalError
from perdure.embed.engine import Embedded

PROGRAM = """
import os
from perdure import Pool, Service, step

machines = Service("Machines")

@step
async def hostname() -> str:
    return os.environ["PERDURE_HOSTNAME"]

@machines.handler
async def where() -> str:
    return await hostname()

@machines.handler(pools=Pool("disk/{header:x-perdure-host}", concurrency=1))
async def scan() -> str:
    return await hostname()

@machines.handler
async def relay(host: str) -> str:
    return await where.using(host=host, unique="same")()
"""

machines = Service("Machines", elsewhere=True)


@machines.handler
async def where() -> str: ...


@machines.handler
async def scan() -> str: ...


@pytest.mark.parametrize("host", ["", " ", "a, b", "*", "a\nb", "x" * 256])
def test_invalid_name_is_rejected(host: str) -> None:
    with pytest.raises(ValueError, match="host name"):
        where.using(host=host)


@pytest.mark.long
def test_calls_wait_for_their_own_host_only(tmp_path: Path) -> None:
    program = tmp_path / "machines.py"
    program.write_text(PROGRAM)
    with (
        server(tmp_path / "data") as node,
        SyncClient(node.ingress_url, admin_url=node.admin_url) as client,
        worker_on_host(program, node, "One"),
    ):
        late = client.using(host="two", unique="same").send(where)
        cancelled, moved = (client.using(host="typo").send(where) for _ in range(2))
        assert node.call("Machines/relay", " ONE.") == "One"
        node.kill()
        node.start()
        assert client.using(host="one").call(where) == "One"
        wait_for(
            lambda: json.dumps(node.admin("GET", "perdure/cluster")["problems"]),
            lambda problems: "2 invocations are" in problems and late.id in problems,
        )
        problems = node.admin("GET", "perdure/cluster")["problems"]
        (alone,) = (each for each in problems if late.id in each["what"])
        assert "actions" not in alone  # The Move button would pick an arbitrary host.
        assert any("--to HOST" in span["text"] for span in alone["advice_spans"])
        assert "host typo" in node.admin("GET", f"perdure/invocations/{moved.id}/why")["sentence"]

        cancelled.cancel()
        with pytest.raises(Cancelled):
            cancelled.result()
        with pytest.raises(TerminalError, match="deadline"):
            client.using(host="typo", deadline=0.1).call(where)
        with pytest.raises(HTTPError) as refused:
            node.admin("PATCH", f"perdure/invocations/{moved.id}/move")
        refused.value.close()
        node.admin("PATCH", f"perdure/invocations/{moved.id}/move?host=one")
        assert moved.result() == "One"

        _check_pool_per_host(node, client)
        assert client.lookup(where, unique="same", host="two").id == late.id
        with worker_on_host(program, node, "two"):
            assert late.result() == "two"


def _check_pool_per_host(node: Server, client: SyncClient) -> None:
    holder, queued = (client.using(host="gone").send(scan) for _ in range(2))
    delayed = client.using(host="gone", delay=3600).send(scan)
    assert client.using(host="one").call(scan) == "One"

    def read_metrics() -> bytes:
        with urlopen(node.node_url + "metrics") as response:
            return response.read()

    # The pool has one slot, so the first call must have released it.
    wait_for(lambda: re.search(rb'host_waiting_invocations{.*host="gone".*} 2', read_metrics()))
    assert "slots in" not in json.dumps(node.admin("GET", "perdure/cluster")["problems"])
    for started in (delayed, queued, holder):
        node.admin("PATCH", f"perdure/invocations/{started.id}/move?host=one")
    node.admin("PATCH", f"perdure/invocations/{delayed.id}/start")
    assert [each.result() for each in (delayed, queued, holder)] == ["One"] * 3


local = Service("LocalMachines")


@local.handler
def echo(text: str) -> str:
    return text


@local.handler
def forward(text: str) -> str:
    return echo.using(host="rack-3")(text)


def test_fixture_stands_in_for_every_host(durable) -> None:
    assert durable.run(forward, "hello").result == "hello"


@pytest.mark.slow
def test_embedded_engine_stands_in_for_every_host() -> None:
    async def scenario() -> None:
        async with Embedded(None, local) as engine:
            assert await engine.using(host="rack-1").call(forward, "hello") == "hello"

    asyncio.run(scenario())


@pytest.mark.long
def test_call_to_a_service_at_an_address_is_rejected(tmp_path: Path) -> None:
    program, port = tmp_path / "machines.py", free_port()
    program.write_text(PROGRAM)
    command = [sys.executable, "-m", "perdure", "run", str(program), "--port", str(port)]
    with (
        server(tmp_path / "data") as node,
        SyncClient(node.ingress_url) as client,
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as service,
    ):
        try:
            assert service.stdout is not None and service.stdout.readline()
            node.admin("POST", "deployments", {"uri": f"http://127.0.0.1:{port}"})
            with pytest.raises(TerminalError, match="isn't served by workers"):
                client.using(host="one").call(where)
            id = node.call("Machines/relay/send", "one")["invocationId"]
            wait_for(
                lambda: node.admin("GET", f"perdure/invocations/{id}/why")["sentence"],
                lambda sentence: "isn't served by workers" in sentence,
            )
        finally:
            service.kill()
