"""Admin requests over a node's Unix socket, which authenticates the local user."""

from pathlib import Path
from typing import Any

from perdure.cli.admin_client import AdminClient
from perdure.core.unix_sockets import ADMIN_SOCKET


def request_locally(folder: Path, method: str, path: str, body: Any = None) -> Any:
    """Sends a request to the only node whose data is in ``folder``, and returns the response."""
    (socket_path,) = folder.rglob(ADMIN_SOCKET)
    client = AdminClient("http://localhost", socket_path=socket_path)
    try:
        return client.request(method, path, body).document
    finally:
        client.close()
