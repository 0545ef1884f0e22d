"""The readiness probe of remote workers."""

import asyncio
import os
import socket
import subprocess
import sys
from contextlib import closing
from http.client import HTTPConnection

import pytest
from tests.admin.api.running_node import RunningNode
from tests.sdk.connected_processes import write_program
from tests.support.polling import wait_for
from tests.support.ports import free_port, is_listening

from perdure.core.clock import SystemClock
from perdure.core.processes.worker_group import WorkerGroup
from perdure.core.processes.worker_process import WorkerFailed
from perdure.node.workers import connections
from perdure.sdk.serving.command_line import run
from perdure.sdk.serving.readiness import serve_readiness


def probe(port, path="/ready"):
    with closing(HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
        connection.request("GET", path)
        with connection.getresponse() as response:
            return response.status


@pytest.mark.long
def test_workers_are_ready_only_while_their_key_is_accepted(tmp_path, monkeypatch, request):
    monkeypatch.setattr(connections, "CONNECTED_CHECK_MS", 200)
    node, port, token = RunningNode(tmp_path / "data"), free_port(), tmp_path / "token"
    node.start()
    request.addfinalizer(node.stop)
    token.write_text("pdk_mistyped")
    command = [sys.executable, "-m", "perdure", "run", write_program(tmp_path), "--processes=2"]
    command += [f"--connect={node.ingress_url}", f"--ready-address=127.0.0.1:{port}"]
    environment = os.environ | {"PERDURE_AUTH_TOKEN_FILE": str(token)}
    with subprocess.Popen(command, env=environment, cwd=tmp_path) as process:
        try:
            wait_for(lambda: is_listening(port), bool)
            assert (probe(port), probe(port, "/other")) == (503, 404)
            key = node.admin("POST", "/perdure/keys", {"name": "shop", "role": "service"})
            token.write_text(key.json()["key"])
            wait_for(lambda: probe(port), lambda status: status == 200)
            assert len(node.admin("GET", "/perdure/workers").json()["workers"]) == 2
            key = node.admin("POST", "/perdure/keys/shop/roll")
            wait_for(lambda: probe(port), lambda status: status == 503)
            token.write_text(key.json()["key"])
            wait_for(lambda: probe(port), lambda status: status == 200)
        finally:
            process.terminate()
    assert process.returncode == 0


@pytest.mark.parametrize("address", ["", "80", ":0", ":65536", "127.0.0.1:{taken}"])
def test_unusable_address_is_an_error(address):
    async def serve(address):
        async with serve_readiness(address, WorkerGroup([], 1, 0, SystemClock(), {})):
            pass

    with (
        socket.create_server(("127.0.0.1", 0)) as taken,
        pytest.raises(WorkerFailed, match="--ready-address"),
    ):
        asyncio.run(serve(address.format(taken=taken.getsockname()[1])))


def test_probe_needs_a_server_to_connect_to(capsys):
    assert run(["shop.py", "--ready-address=:5122"]) == 1
    assert "needs --connect" in capsys.readouterr().err
