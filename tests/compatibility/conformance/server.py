"""The server under test: a process with its own ports and base directory.

With ``PERDURE_UNDER_TEST=reference`` and ``PERDURE_REFERENCE_SERVER=<binary>``, the suite runs
against Restate's own server. A test that passes there too shows that perdure is compatible.
"""

import os
from collections.abc import Mapping
from pathlib import Path

from tests.compatibility.conformance.http_client import Admin, Ingress
from tests.support.polling import wait_for
from tests.support.ports import free_port
from tests.support.server_process import ServerProcess

from perdure.core.ids import format_invocation_id, make_invocation_id

_IS_REFERENCE = os.environ.get("PERDURE_UNDER_TEST", "perdure") == "reference"
_IDENTITY_KEY_SETTING = (
    "RESTATE_WORKER__INVOKER__REQUEST_IDENTITY_PRIVATE_KEY_PEM_FILE"
    if _IS_REFERENCE
    else "PERDURE_INVOKER__REQUEST_IDENTITY_PRIVATE_KEY_PEM_FILE"
)


class Server:
    """A ``ServerProcess`` with clients for its ingress and its admin API.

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
        self.process = process = ServerProcess(base)
        process.cwd, process.has_own_group = base, True
        self.ingress, self.admin = Ingress(process.ingress_url), Admin(process.admin_url)
        if _IS_REFERENCE:
            process.command, process.environment = _reference_command(process)
        if identity_key is not None:
            process.environment[_IDENTITY_KEY_SETTING] = str(identity_key)
        process.environment |= settings or {}

    def start(self) -> None:
        """Starts the process and waits until the server is healthy."""
        self.process.start()
        wait_for(self._is_healthy, details=self.process.log_tail)

    def stop(self) -> None:
        self.process.stop()

    def kill(self) -> None:
        self.process.close()

    def _is_healthy(self) -> bool:
        return self.process.is_healthy() and all(map(self._has_leader, range(0, 256, 16)))

    def _has_leader(self, first_byte: int) -> bool:
        """Returns whether there is a leader for partition keys with this first byte.

        Only a leader can know that an invocation doesn't exist.
        """
        missing = format_invocation_id(make_invocation_id(first_byte << 56, 0))
        return self.ingress.output(missing).status == 404


def _reference_command(server: ServerProcess) -> tuple[list[str], dict[str, str]]:
    if len(Path("/proc/net/route").read_text().splitlines()) > 1:
        raise RuntimeError(
            "the reference server asks the internet for newer releases: run it in a network "
            "namespace without a way out, as tests/compatibility/conformance/compare.py does"
        )
    environment = {
        "RESTATE_INGRESS__BIND_ADDRESS": f"127.0.0.1:{server.ingress_port}",
        "RESTATE_ADMIN__BIND_ADDRESS": f"127.0.0.1:{server.admin_port}",
        "RESTATE_BIND_ADDRESS": f"127.0.0.1:{free_port()}",
        "RESTATE_BASE_DIR": str(server.base_dir),
        "RESTATE_DEFAULT_NUM_PARTITIONS": "4",
        "RESTATE_DISABLE_TELEMETRY": "true",
        "RESTATE_LISTEN_MODE": "tcp",
    }
    return [os.environ["PERDURE_REFERENCE_SERVER"], "--no-logo"], environment
