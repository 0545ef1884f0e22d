"""A real node with the shop's services, each in its own process, on free ports."""

import json
import os
import subprocess
import sys
import urllib.request
from pathlib import Path
from typing import Any

from tests.system.ui.orders import Shop

_LOOPBACK = "127.0.0.1:0"
_STOP_SECONDS = 30
# So that what can't succeed is paused within seconds.
_QUICK_RETRIES = {"PERDURE_RETRY__ATTEMPTS_MAX": "3", "PERDURE_RETRY__INITIAL_INTERVAL": "100ms"}


class RunningShop:
    """``url``: of the admin port; ``shop``: places orders."""

    def __init__(self, folder: Path, **settings: str) -> None:
        self._processes: list[subprocess.Popen[str]] = []
        environment = {**os.environ, **_QUICK_RETRIES, **settings}
        options = ("ingress-address", "admin-address", "bind-address")
        node = self._start(
            *("up", "--json", "--base-dir", str(folder)),
            *(part for name in options for part in (f"--{name}", _LOOPBACK)),
            environment=environment,
        )
        self.url = str(node["admin_url"]).rstrip("/")
        self.node_url = str(node["node_url"])
        self.shop = Shop(str(node["ingress_url"]))
        self.deploy("shop.py")

    def deploy(self, program: str) -> str:
        """Serves a program of this folder and registers it; returns the id of the deployment."""
        path = str(Path(__file__).with_name(program))
        serving = self._start("run", path, "--port=0", "--json", environment=dict(os.environ))
        return str(self.admin("POST", "deployments", {"uri": serving["url"]})["id"])

    def admin(self, method: str, path: str, body: object = None) -> Any:
        """Sends a request to the admin API and returns its decoded response."""
        content = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(
            f"{self.url}/{path}", content, {"content-type": "application/json"}, method=method
        )
        with urllib.request.urlopen(request, timeout=_STOP_SECONDS) as response:
            text = response.read()
        return json.loads(text) if text else None

    def stop(self) -> None:
        for process in self._processes:
            process.terminate()
        for process in self._processes:
            try:
                process.wait(_STOP_SECONDS)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
            assert process.stdout is not None
            process.stdout.close()

    def _start(self, *command: str, environment: dict[str, str]) -> dict[str, Any]:
        """Starts a command of perdure; returns the line that it prints when it is ready."""
        process = subprocess.Popen(
            [sys.executable, "-m", "perdure", *command],
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
        )
        self._processes.append(process)
        assert process.stdout is not None
        line = process.stdout.readline()
        assert line, f"perdure {command[0]} ended with {process.wait()}"
        found: dict[str, Any] = json.loads(line)
        return found
