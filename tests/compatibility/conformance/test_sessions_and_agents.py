"""``restate.sessions`` and ``restate.agents``, which store a SQL database in an object's state."""

import sys
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
from tests.compatibility.conformance.http_client import CallOptions
from tests.compatibility.conformance.server import Server
from tests.compatibility.conformance.services import ROOT
from tests.support.child_process import ChildProcess
from tests.support.polling import wait_for
from tests.support.ports import free_port, is_listening

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(find_spec("langgraph") is None, reason="langgraph is missing"),
]


class Deployment:
    """The process that serves the session object and the agent."""

    def __init__(self, server: Server, log: Path) -> None:
        self._server = server
        self.port = free_port()
        module = "tests.compatibility.conformance.python.sessions_and_agents"
        command = [sys.executable, "-m", module]
        self.process = ChildProcess(command, {"PORT": str(self.port)}, log, ROOT)

    def start(self) -> None:
        self.process.start()
        wait_for(lambda: is_listening(self.port), details=self.process.log_tail)

    def restart(self) -> None:
        """Replaces the process, so that the databases have to come from the server."""
        self.process.kill()
        self.start()

    def call(self, service: str, key: str, handler: str, body: object = None) -> Any:
        response = self._server.ingress.call(service, handler, body, CallOptions(key=key))
        assert response.status == 200, response.body
        return response.json() if response.body else None


@pytest.fixture(scope="module")
def deployment(server: Server, suite_directory: Path) -> Iterator[Deployment]:
    deployment = Deployment(server, suite_directory / "sessions-and-agents.log")
    try:
        deployment.start()
        response = server.admin.register(f"http://127.0.0.1:{deployment.port}")
        assert response.status == 201, response.body
        yield deployment
    finally:
        deployment.process.kill()


def test_session_has_a_durable_database_for_each_key(deployment: Deployment) -> None:
    deployment.call("Notes", "ada", "add", "first")
    deployment.call("Notes", "bob", "add", "other")
    deployment.restart()
    deployment.call("Notes", "ada", "add", "second")
    assert deployment.call("Notes", "ada", "read") == ["first", "second"]
    assert deployment.call("Notes", "bob", "read") == ["other"]


def test_agent_calls_tools_and_remembers_its_conversation(deployment: Deployment) -> None:
    assert deployment.call("Assistant", "ada", "chat", "Lisbon") == "sunny in Lisbon"
    deployment.restart()
    assert deployment.call("Assistant", "ada", "chat", "Oslo") == "sunny in Lisbon, sunny in Oslo"
    assert deployment.call("Assistant", "bob", "chat", "Rome") == "sunny in Rome"
