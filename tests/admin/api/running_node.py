"""A complete node in a background thread, and services of the official SDK in another process."""

import asyncio
import http.client
import json
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, TypeVar

from msgspec.structs import replace
from tests.support.polling import wait_for

from perdure.core.invariant import InvariantViolation
from perdure.core.task_supervisor import Supervisor
from perdure.node.config.model import Config
from perdure.node.config.values import Address
from perdure.server.node import Node

T = TypeVar("T")
ROOT = Path(__file__).resolve().parents[3]

DEADLINE_SECONDS = 20.0


@dataclass(frozen=True, slots=True)
class HttpResponse:
    """A response; header names in lower case."""

    status: int
    headers: dict[str, str]
    body: bytes

    def json(self) -> Any:
        return json.loads(self.body)


class RunningNode:
    """A node with three partitions on free ports of localhost.

    ``configure``: changes the default configuration.
    """

    def __init__(
        self,
        base_dir: Path,
        admin_requests_max: int | None = None,
        configure: Callable[[Config], Config] = lambda config: config,
    ) -> None:
        self._base_dir = base_dir
        self._configure = configure
        self._admin_requests_max = admin_requests_max
        self._supervisor = Supervisor()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="node", daemon=True)
        self._serving: subprocess.Popen[bytes] | None = None
        self.node: Node
        self.admin_url: str
        self.ingress_url: str
        self.node_url: str

    @cached_property
    def service(self) -> str:
        """Base URL of the SDK services, over HTTP/2 and HTTP/1.1. Starts them."""
        url, self._serving = serve("tests.admin.api.services:APP")
        return url

    def start(self) -> None:
        self._thread.start()
        try:
            self._run(self._start())
        except BaseException:
            self.stop()
            raise

    def stop(self, *, is_clean: bool = False) -> None:
        """Ends the node, without a pause unless ``is_clean``: then its traces are sent before."""
        self._run(self.node.stop(is_clean=is_clean))
        self._run(self._supervisor.aclose())
        self._run(_end_tasks())
        if self._serving is not None:
            self._serving.kill()
            self._serving.wait()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def admin(
        self,
        method: str,
        path: str,
        body: object = None,
        *,
        raw: bytes | None = None,
        headers: dict[str, str] | None = None,
    ) -> HttpResponse:
        """Sends a request to the admin port."""
        content = raw if raw is not None else (b"" if body is None else json.dumps(body).encode())
        sent = {"content-type": "application/json"} if headers is None else headers
        return request(self.admin_url, method, path, content, sent)

    def send(self, path: str, body: object = None, **headers: str) -> str:
        """Starts an invocation through the ingress and returns its id."""
        content = b"" if body is None else json.dumps(body).encode()
        sent = {**headers} if body is None else {"content-type": "application/json", **headers}
        response = request(self.ingress_url, "POST", path, content, sent)
        assert response.status in (200, 202), response
        found: str = response.json()["invocationId"]
        return found

    def ingress(self, method: str, path: str) -> HttpResponse:
        """Sends a request to the ingress port."""
        return request(self.ingress_url, method, path, b"", {})

    def call(self, path: str) -> HttpResponse:
        """Calls a handler through the ingress and waits for its response."""
        response = request(self.ingress_url, "POST", path, b"", {})
        assert response.status == 200, response
        return response

    def describe(self, invocation: str) -> dict[str, Any]:
        """Returns the invocation as the admin API shows it."""
        response = self.admin("GET", f"/perdure/invocations/{invocation}")
        assert response.status == 200, response
        found: dict[str, Any] = response.json()
        return found

    def wait_status(self, invocation: str, status: str) -> dict[str, Any]:
        """Waits until the invocation has a status."""
        return wait_for(lambda: self.describe(invocation), lambda shown: shown["status"] == status)

    def halt(self, partition: int) -> None:
        """Halts a partition, as a broken invariant would do."""

        async def halt() -> None:
            host = self.node.components.runtime
            violation = InvariantViolation("simulated", {})
            host.partitions[partition].processor._halt(violation)

        self._run(halt())

    def set_disk_full(self, is_full: bool) -> None:
        """Simulates a full disk of the log, or ends that."""

        async def set_full() -> None:
            host = self.node.components.runtime
            host.writer.is_full = is_full

        self._run(set_full())

    def begin_stop(self) -> None:
        """Starts a clean stop of the node, and doesn't wait for its end."""
        asyncio.run_coroutine_threadsafe(self.node.stop(is_clean=True), self._loop)

    def _run(self, work: Any) -> None:
        asyncio.run_coroutine_threadsafe(work, self._loop).result(DEADLINE_SECONDS)

    async def _start(self) -> None:
        loopback = Address("127.0.0.1", 0)
        plain = Config()
        config = replace(
            plain,
            base_dir=self._base_dir,
            bind_address=loopback,
            worker=replace(plain.worker, partition_count=3),
            ingress=replace(plain.ingress, bind_address=loopback),
            admin=replace(
                plain.admin,
                bind_address=loopback,
                concurrent_requests_max=self._admin_requests_max,
            ),
        )
        self.node = Node(self._configure(config), self._supervisor)
        info = await self.node.start()
        self.admin_url, self.ingress_url = info.admin_url, info.ingress_url
        self.node_url = info.node_url


async def _end_tasks() -> None:
    """Waits for tasks that close connections, and ends all others, as the end of a process does."""
    left = asyncio.all_tasks() - {asyncio.current_task()}
    if left:
        _, endless = await asyncio.wait(left, timeout=5)
        for task in endless:
            task.cancel()
        await asyncio.gather(*endless, return_exceptions=True)


def serve(
    application: str, environment: dict[str, str] | None = None
) -> tuple[str, subprocess.Popen[bytes]]:
    """Starts an ASGI application in another process. Returns its base URL and the process."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        bound = f"fd://{listening.fileno()}"
        process = subprocess.Popen(
            # Without workers: they would outlive a parent that is killed.
            [sys.executable, "-m", "hypercorn", "--workers=0", "-b", bound, application],
            cwd=ROOT,
            env={**os.environ, **(environment or {})},
            pass_fds=[listening.fileno()],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        return f"http://127.0.0.1:{listening.getsockname()[1]}", process


def request(url: str, method: str, path: str, body: bytes, headers: dict[str, str]) -> HttpResponse:
    host = url.removeprefix("http://").rstrip("/")
    connection = http.client.HTTPConnection(host, timeout=DEADLINE_SECONDS)
    try:
        connection.request(method, path, body=body or None, headers=headers)
        response = connection.getresponse()
        content = response.read()
        fields = {name.lower(): value for name, value in response.getheaders()}
        return HttpResponse(response.status, fields, content)
    finally:
        connection.close()
