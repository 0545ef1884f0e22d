"""A perdure server in a child process, which keeps its ports and data across restarts."""

import sys
import time
from collections.abc import Sequence
from pathlib import Path

from tests.support.child_process import ManagedProcess
from tests.support.polling import DEADLINE_SECONDS, until
from tests.support.ports import free_port
from tests.system.process.calls import NoResponse, post_json, request


class ServerProcess(ManagedProcess):
    """A perdure server with its data directory."""

    def __init__(
        self, folder: Path, *, command: Sequence[str] | None = None, flags: Sequence[str] = ()
    ) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.base_dir = folder / "data"
        self.ingress_port = free_port()
        self.admin_port = free_port()
        launch = command or (sys.executable, "-m", "perdure")
        super().__init__(
            "server",
            [*launch, "server", "--base-dir", str(self.base_dir), "--node-name", "n1", *flags],
            folder / "server.log",
            {
                "PERDURE_INGRESS__BIND_ADDRESS": f"127.0.0.1:{self.ingress_port}",
                "PERDURE_ADMIN__BIND_ADDRESS": f"127.0.0.1:{self.admin_port}",
                "PERDURE_BIND_ADDRESS": "127.0.0.1:0",
            },
        )

    @property
    def data(self) -> Path:
        """The node's folder in the base directory."""
        return self.base_dir / "n1"

    async def wait_healthy(
        self, timeout_seconds: float = DEADLINE_SECONDS, admin_statuses: tuple[int, ...] = (200,)
    ) -> float:
        """Waits until ingress and admin API are healthy. Returns the seconds that it took."""

        async def is_healthy() -> bool:
            self.check_alive()
            try:
                ingress = await request(self.ingress_port, "GET", "/restate/health")
                admin = await request(self.admin_port, "GET", "/health")
            except NoResponse:
                return False
            return ingress.status == 200 and admin.status in admin_statuses

        started = time.monotonic()
        await until(is_healthy, details=self.log_tail, timeout=timeout_seconds)
        return time.monotonic() - started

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
