"""``sticky=True``: all attempts of an invocation run on one host."""

import json
import subprocess
import sys
from pathlib import Path
from urllib.error import HTTPError

import pytest
from tests.sdk.connected_processes import Server, server, worker_on_host
from tests.support.command_line import run_perdure
from tests.support.polling import wait_for
from tests.support.ports import free_port

pytestmark = pytest.mark.long

PROGRAM = """
import os
from perdure import Service, running, signal, step

files = Service("Files")

@step
async def host() -> str:
    return os.environ["PERDURE_HOSTNAME"]

@files.handler(sticky=True, inactivity_timeout=0.05)
async def convert() -> list[str]:
    first = await host()
    await signal("go", bool)
    return [first, await host()]

@files.handler
async def wake(id: str) -> None:
    await running(id).signal("go", True)
"""


@pytest.fixture
def program(tmp_path: Path) -> Path:
    file = tmp_path / "files.py"
    file.write_text(PROGRAM)
    return file


def start_suspended(node: Server) -> str:
    id: str = node.call("Files/convert/send")["invocationId"]
    wait_for(
        lambda: node.admin("GET", f"perdure/invocations/{id}")["status"],
        lambda status: status == "suspended",
    )
    return id


def wake_without_host(node: Server, id: str) -> None:
    node.call("Files/wake", id)
    why = wait_for(
        lambda: node.admin("GET", f"perdure/invocations/{id}/why"),
        lambda found: "move" in found["actions"],
    )
    assert "host one" in why["sentence"]


def test_invocations_wait_for_their_host_until_they_are_moved(
    tmp_path: Path, program: Path
) -> None:
    with server(tmp_path / "data") as node:
        with worker_on_host(program, node, "one", "--version=1"):
            moved, staying = start_suspended(node), start_suspended(node)
        node.kill()
        node.start()
        with worker_on_host(program, node, "two", "--version=1"):
            wake_without_host(node, moved)
            problems = node.admin("GET", "perdure/cluster")["problems"]
            (problem,) = (each for each in problems if "a worker on host one" in each["what"])
            assert problem["actions"] == [{"verb": "move", "kind": "invocation", "name": moved}]
            node.admin("PATCH", f"perdure/invocations/{moved}/move")
            assert node.attach(moved) == ["one", "two"]

            wake_without_host(node, staying)
            # The host returns with new code, while the pinned version still runs elsewhere.
            with worker_on_host(program, node, "one", "--version=2"):
                assert node.attach(staying) == ["one", "one"]


def test_all_invocations_of_a_host_can_be_moved(tmp_path: Path, program: Path) -> None:
    with server(tmp_path / "data") as node, worker_on_host(program, node, "one"):
        ids = {start_suspended(node), start_suspended(node)}
        move = ("invocations", "move", "--yes", "--json", "--from", "one", "--to", "two")
        output = run_perdure(*move, "--admin-url", node.admin_url).stdout
        assert set(json.loads(output)["succeeded"]) == ids
        listed = node.admin("GET", "perdure/invocations")["invocations"]
        assert [each["sticky_host"] for each in listed] == ["two", "two"]


def test_a_service_at_an_address_is_refused(tmp_path: Path, program: Path) -> None:
    port = free_port()
    command = [sys.executable, "-m", "perdure", "run", str(program), "--port", str(port)]
    with (
        server(tmp_path / "data") as node,
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as service,
    ):
        try:
            assert service.stdout is not None and service.stdout.readline()
            with pytest.raises(HTTPError) as refused:
                node.admin("POST", "deployments", {"uri": f"http://127.0.0.1:{port}"})
            with refused.value as response:
                assert b"Files/convert has sticky=True" in response.read()
        finally:
            service.kill()
