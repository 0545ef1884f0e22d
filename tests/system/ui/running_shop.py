"""A real node with the shop's services, each in its own process, on free ports."""

import json
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from tests.support.calls import send_json
from tests.support.child_process import ManagedProcess
from tests.support.command_line import PERDURE
from tests.support.server_process import ServerProcess
from tests.system.ui.orders import Shop

# So that what can't succeed is paused within seconds.
_QUICK_RETRIES = {"PERDURE_RETRY__ATTEMPTS_MAX": "3", "PERDURE_RETRY__INITIAL_INTERVAL": "100ms"}


class RunningNode:
    """A server that is ready. ``url`` points to its admin port, and ``shop`` places orders."""

    def __init__(self, folder: Path, verb: str, *flags: str, settings: Mapping[str, str]) -> None:
        self.server = ServerProcess(
            folder, verb=verb, flags=(*flags, "--json"), settings=settings, node_name="node-1"
        )
        self._processes: list[ManagedProcess] = [self.server]
        ready = json.loads(self.server.start_and_read_line())
        self.url, self.node_url = ready["admin_url"].rstrip("/"), ready.get("node_url")
        self.shop = Shop(ready["ingress_url"])

    def admin(self, method: str, path: str, body: object = None) -> Any:
        return send_json(method, f"{self.url}/{path}", body)

    def deploy(self, program: str) -> str:
        """Serves a program of this folder and registers it; returns the id of the deployment."""
        command = [*PERDURE, "run", str(Path(__file__).with_name(program)), "--port=0", "--json"]
        service = ManagedProcess(program, command, self.server.log_path.with_name("services.log"))
        self._processes.append(service)
        url = json.loads(service.start_and_read_line())["url"]
        return str(self.admin("POST", "deployments", {"uri": url})["id"])

    def stop(self) -> None:
        with ThreadPoolExecutor(len(self._processes)) as threads:
            list(threads.map(ManagedProcess.stop, self._processes))


class RunningShop(RunningNode):
    """``perdure up`` with the shop's services."""

    def __init__(self, folder: Path, **settings: str) -> None:
        super().__init__(folder, "up", settings=_QUICK_RETRIES | settings)
        self.deploy("shop.py")
