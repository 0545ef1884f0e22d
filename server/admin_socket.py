"""The node's Unix socket, which serves the admin API and accepts connections from local workers.

Only root and the user running the node can connect. The socket is normally ``admin.sock`` in the
node's data directory. If that path is too long, or its file system doesn't support sockets, it is a
symlink to a socket in a runtime or temporary directory. A cleanup job may delete the socket from
there, in which case the node recreates it.
"""

import os
import socket
import tempfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING

from perdure.access.authenticator import Authenticator
from perdure.core.entropy import SystemEntropy
from perdure.core.errors import PerdureError
from perdure.core.unix_sockets import ADMIN_SOCKET
from perdure.node.ingress import responses
from perdure.node.ingress.public_routes import CONNECT
from perdure.web.exchange import Application, Exchange

if TYPE_CHECKING:  # Imported when the first worker connects.
    from perdure.node.ingress.connect import ConnectEndpoint

_MODE = 0o600
_DIGITS = 16


class AdminSocket:
    """Creates and removes the ``admin.sock`` file in a node's data directory.

    The caller must hold the directory's lock. Any existing socket file is therefore left over from
    an earlier process, and is replaced.
    """

    def __init__(self, folder: Path) -> None:
        self.path = folder.absolute() / ADMIN_SOCKET
        self._other_path: Path | None = None
        self._inode = 0

    @property
    def address(self) -> Path:
        """The path that the socket is bound to, which is never a link."""
        return self._other_path or self.path

    def open(self) -> socket.socket:
        """Creates the socket file and returns the bound socket.

        Raises:
            OSError: The socket can't be created in the node's folder or in a runtime directory.
        """
        self._remove_old()
        self._other_path, self._inode = None, 0
        try:
            bound = _bind(self.path)
        except OSError:  # The path is too long, or the file system doesn't support sockets.
            self.path.unlink(missing_ok=True)
            bound = self._bind_elsewhere()
        with suppress(OSError):  # If the file has already been deleted, is_intact() detects it.
            self._inode = self.path.stat().st_ino
        return bound

    def is_intact(self) -> bool:
        """Returns whether ``path`` still points to the most recently opened socket."""
        try:
            return self.path.stat().st_ino == self._inode
        except OSError:
            return False

    def remove(self) -> None:
        """Removes the socket file and any link to it."""
        for path in (self.path, self._other_path):
            if path is not None:
                with suppress(OSError):
                    path.unlink(missing_ok=True)

    def _bind_elsewhere(self) -> socket.socket:
        """Binds the socket in a runtime or temporary directory, and symlinks ``path`` to it."""
        failure = OSError()
        for path in _runtime_paths(self.path):
            try:
                path.unlink(missing_ok=True)
                bound = _bind(path)
            except OSError as error:
                failure = error
                continue
            try:
                self.path.symlink_to(path)
            except OSError:
                bound.close()
                path.unlink(missing_ok=True)
                raise
            self._other_path = path
            return bound
        raise failure

    def _remove_old(self) -> None:
        if self.path.is_symlink():
            with suppress(OSError):  # The link's target may now belong to another user.
                self.path.readlink().unlink(missing_ok=True)
        self.path.unlink(missing_ok=True)


class SocketApplication:
    """The HTTP application served on the Unix socket.

    It routes worker connections to the ``connect`` endpoint, and other requests to the admin API.
    """

    def __init__(
        self,
        admin: Application,
        on_head: Callable[[Exchange], None],
        connect: "Callable[[], ConnectEndpoint]",
        gate: Authenticator,
    ) -> None:
        self.body_bytes_max = admin.body_bytes_max
        self._admin = admin
        self._on_admin_head = on_head
        self._connect = connect
        self._gate = gate
        self.scrape: Callable[[Exchange], None] | None = None
        """An optional request handler for ``/metrics``.

        Another engine process fetches this path when it aggregates the metrics of the machine.
        """

    def on_head(self, exchange: Exchange) -> None:
        """Authenticates the caller by API key if there is one, or else as the local user.

        Requests that ``scrape`` handles skip this check.
        """
        if self._is_scrape(exchange):
            return
        if not exchange.target.startswith(CONNECT):
            self._on_admin_head(exchange)
            return
        try:
            self._gate.admit(exchange)
        except PerdureError as error:
            _reject(exchange, error)

    def on_exchange(self, exchange: Exchange) -> None:
        if self.scrape is not None and self._is_scrape(exchange):
            self.scrape(exchange)
            return
        if not exchange.target.startswith(CONNECT):
            self._admin.on_exchange(exchange)
            return
        try:
            self._connect().on_exchange(exchange, self._gate)
        except PerdureError as error:
            _reject(exchange, error)

    def on_oversize(self, exchange: Exchange, is_declared: bool) -> None:
        self._admin.on_oversize(exchange, is_declared)

    def _is_scrape(self, exchange: Exchange) -> bool:
        return self.scrape is not None and exchange.target == "/metrics"


def _reject(exchange: Exchange, error: PerdureError) -> None:
    response = responses.rejection(error)
    exchange.respond(response.status, response.headers, response.body)


def _bind(path: Path) -> socket.socket:
    bound = socket.socket(socket.AF_UNIX)
    try:
        bound.bind(str(path))
        path.chmod(_MODE)  # There is no race, since clients can't connect before listen().
    except OSError:
        bound.close()
        raise
    return bound


def _runtime_paths(path: Path) -> Iterator[Path]:
    """Yields fallback paths for a socket that can't be bound at ``path``, best first."""
    name = f"perdure-{sha256(os.fsencode(path)).hexdigest()[:_DIGITS]}.sock"
    if runtime := os.environ.get("XDG_RUNTIME_DIR"):  # removed when the user logs out
        yield Path(runtime) / name
    temporary = Path(tempfile.gettempdir())
    yield temporary / name
    # Use a random name as a last resort, in case another user has taken the predictable one.
    yield temporary / f"perdure-{SystemEntropy().bits(4 * _DIGITS):x}.sock"
