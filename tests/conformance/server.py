"""The server under test: a process with its own ports and base directory.

With ``PERDURE_UNDER_TEST=reference`` and ``PERDURE_REFERENCE_SERVER=<binary>``, the suite runs
against Restate's own server. A test that passes there too shows that perdure is compatible.
"""

import os
import sys
import urllib.error
import urllib.request
from collections.abc import Mapping
from pathlib import Path

from tests.conformance.http_client import Admin, Ingress, wait_until
from tests.conformance.processes import ChildProcess
from tests.support.ports import free_port

from perdure.core.ids import format_invocation_id, make_invocation_id

START_TIMEOUT_S = 30.0
_IS_REFERENCE = os.environ.get("PERDURE_UNDER_TEST", "perdure") == "reference"
_IDENTITY_KEY_SETTING = (
    "RESTATE_WORKER__INVOKER__REQUEST_IDENTITY_PRIVATE_KEY_PEM_FILE"
    if _IS_REFERENCE
    else "PERDURE_INVOKER__REQUEST_IDENTITY_PRIVATE_KEY_PEM_FILE"
)


class Server:
    """A server process. ``start`` after ``kill`` reuses ports and data, as after a crash.

    With an ``identity_key``, a private key in a PEM file, it signs its requests to services.
    ``settings`` are further environment variables.
    """

    def __init__(
        self,
        base: Path,
        identity_key: Path | None = None,
        settings: Mapping[str, str] | None = None,
    ) -> None:
        self.base = base
        base.mkdir(parents=True, exist_ok=True)
        ports = [free_port() for _ in range(3)]
        self.ingress = Ingress(f"http://127.0.0.1:{ports[0]}")
        self.admin = Admin(f"http://127.0.0.1:{ports[1]}")
        addresses = [f"127.0.0.1:{port}" for port in ports]
        make_command = _reference_command if _IS_REFERENCE else _perdure_command
        command, environment = make_command(base, addresses)
        if identity_key is not None:
            environment[_IDENTITY_KEY_SETTING] = str(identity_key)
        environment |= settings or {}
        self.process = ChildProcess(command, environment, base / "server.log", base)

    def start(self) -> None:
        """Starts the process and waits until the server is healthy."""
        self.process.start()
        wait_until(self._is_healthy, "server healthy", START_TIMEOUT_S)

    def stop(self) -> int:
        return self.process.stop()

    def kill(self) -> None:
        self.process.kill()

    def _is_healthy(self) -> bool:
        if not self.process.is_running:
            raise AssertionError(f"the server ended:\n{self.process.log_tail()}")
        urls = (f"{self.admin.url}/health", f"{self.ingress.url}/restate/health")
        return all(map(_returns_200, urls)) and all(map(self._has_leader, range(0, 256, 16)))

    def _has_leader(self, first_byte: int) -> bool:
        """Returns whether there is a leader for partition keys with this first byte.

        Only a leader can know that an invocation doesn't exist.
        """
        missing = format_invocation_id(make_invocation_id(first_byte << 56, 0))
        return self.ingress.output(missing).status == 404


_DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))  # whatever HTTP_PROXY says


def _returns_200(url: str) -> bool:
    try:
        with _DIRECT.open(url, timeout=2) as response:
            return bool(response.status == 200)
    except (urllib.error.URLError, OSError):
        return False


def _perdure_command(base: Path, addresses: list[str]) -> tuple[list[str], dict[str, str]]:
    environment = {
        "PERDURE_INGRESS__BIND_ADDRESS": addresses[0],
        "PERDURE_ADMIN__BIND_ADDRESS": addresses[1],
        "PERDURE_BIND_ADDRESS": addresses[2],
        "PERDURE_BASE_DIR": str(base / "data"),
    }
    return [sys.executable, "-m", "perdure", "server"], environment


def _reference_command(base: Path, addresses: list[str]) -> tuple[list[str], dict[str, str]]:
    if len(Path("/proc/net/route").read_text().splitlines()) > 1:
        raise RuntimeError(
            "the reference server asks the internet for newer releases: run it in a network "
            "namespace without a way out, as tests/conformance/compare.py does"
        )
    environment = {
        "RESTATE_INGRESS__BIND_ADDRESS": addresses[0],
        "RESTATE_ADMIN__BIND_ADDRESS": addresses[1],
        "RESTATE_BIND_ADDRESS": addresses[2],
        "RESTATE_BASE_DIR": str(base / "data"),
        "RESTATE_DEFAULT_NUM_PARTITIONS": "4",
        "RESTATE_DISABLE_TELEMETRY": "true",
        "RESTATE_LISTEN_MODE": "tcp",
    }
    return [os.environ["PERDURE_REFERENCE_SERVER"], "--no-logo"], environment
