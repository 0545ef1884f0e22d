"""A perdure server in a child process, which keeps its ports and data across restarts."""

import asyncio
import http.client
import time
from collections.abc import Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

from tests.support.calls import post_json, request, send_json
from tests.support.child_process import ManagedProcess
from tests.support.command_line import PERDURE
from tests.support.polling import DEADLINE_SECONDS, until, wait_for
from tests.support.ports import free_port

# A health check that hangs is repeated after this time, so that the caller's deadline applies.
_CHECK_SECONDS = 10.0


class ServerProcess(ManagedProcess):
    """``perdure server``, ``up`` or ``dev``, with its data and its log in ``folder``.

    ``command`` replaces ``perdure``, for example with an older release. ``settings`` are
    environment variables. ``ports`` holds the ingress port, the admin port and the node port.
    Changes to ``self.command`` and ``self.environment`` apply from the next start.
    """

    def __init__(
        self,
        folder: Path,
        *,
        verb: str = "server",
        flags: Sequence[str] = (),
        settings: Mapping[str, str] | None = None,
        command: Sequence[str] | None = None,
        base_dir: Path | None = None,
        node_name: str = "n1",
        host: str = "127.0.0.1",
        ports: tuple[int, int, int] | None = None,
    ) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.base_dir = base_dir or folder / "data"
        self.node_name, self.host = node_name, host
        self.ingress_port, self.admin_port, self.own_port = ports or (free_port(), free_port(), 0)
        self.ingress_url = f"http://{host}:{self.ingress_port}"
        self.admin_url = f"http://{host}:{self.admin_port}"
        super().__init__(
            "server",
            [*(command or PERDURE), verb, "--base-dir", str(self.base_dir), *flags],
            folder / "server.log",
            {
                "PERDURE_NODE_NAME": node_name,
                "PERDURE_INGRESS__BIND_ADDRESS": f"{host}:{self.ingress_port}",
                "PERDURE_ADMIN__BIND_ADDRESS": f"{host}:{self.admin_port}",
                "PERDURE_BIND_ADDRESS": f"{host}:{self.own_port}",
                **(settings or {}),
            },
        )

    @property
    def data(self) -> Path:
        """The node's folder in the base directory."""
        return self.base_dir / self.node_name

    def is_healthy(self, admin_statuses: tuple[int, ...] = (200,)) -> bool:
        """Returns whether the ingress and the admin API are healthy. Fails if the server ended."""
        self.check_alive()
        return (
            self._read_status(self.ingress_port, "/restate/health") == 200
            and self._read_status(self.admin_port, "/health") in admin_statuses
        )

    def start_and_wait(self, timeout_seconds: float = DEADLINE_SECONDS) -> None:
        """Starts the server, and blocks until it is healthy."""
        self.start()
        wait_for(self.is_healthy, details=self.log_tail, timeout=timeout_seconds)

    async def wait_healthy(
        self, timeout_seconds: float = DEADLINE_SECONDS, admin_statuses: tuple[int, ...] = (200,)
    ) -> float:
        """Waits until the server is healthy. Returns the seconds that it took."""
        started = time.monotonic()
        await until(
            lambda: asyncio.to_thread(self.is_healthy, admin_statuses),
            what=f"{self.name} is healthy",
            details=self.log_tail,
            timeout=timeout_seconds,
        )
        return time.monotonic() - started

    def call(self, path: str, body: object = None, timeout: float = 60, key: str = "") -> Any:
        """Calls a handler, and blocks until it returns. ``key`` is the idempotency key."""
        return send_json("POST", f"{self.ingress_url.rstrip('/')}/{path}", body, timeout, key)

    def admin(self, method: str, path: str, body: object = None) -> Any:
        """Sends a blocking request to the admin API, and returns the decoded response."""
        return send_json(method, f"{self.admin_url.rstrip('/')}/{path}", body)

    async def register(self, service_port: int, *, use_http_11: bool = False) -> None:
        """Registers a service endpoint on this machine."""
        document = {"uri": f"http://127.0.0.1:{service_port}", "use_http_11": use_http_11}
        response = await post_json(self.admin_port, "/deployments", document)
        assert response.status in (200, 201), (response, self.log_tail())

    async def wait_for_service(self, name: str) -> None:
        """Waits until the server knows a service, which another node may have registered."""
        await until(
            lambda: request(self.admin_port, "GET", f"/services/{name}"),
            lambda response: response.status == 200,
            details=self.log_tail,
        )

    def _read_status(self, port: int, path: str) -> int | None:
        try:
            with closing(http.client.HTTPConnection(self.host, port, _CHECK_SECONDS)) as connection:
                connection.request("GET", path)
                with connection.getresponse() as response:
                    response.read()
                    return response.status
        except (OSError, http.client.HTTPException):
            return None
