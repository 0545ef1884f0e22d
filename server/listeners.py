"""A node's HTTP listeners: the ingress, the admin API, and the node port for health and metrics.

The admin API is also served on a Unix socket, for commands run on the same machine.
"""

import asyncio
import socket
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

import msgspec

from perdure.access.authenticator import Authenticator, OnHead
from perdure.admin.metrics.listener_statistics import Listener, ListenerStatistics
from perdure.core.clock import Clock
from perdure.core.errors import AddressInUse, InvalidConfiguration
from perdure.core.limits import LAST_REQUEST_MS
from perdure.core.processes.own_server import ServerAddresses
from perdure.core.structured_logging import logger
from perdure.core.task_supervisor import spawn_critical
from perdure.node.config.model import Config, advertised
from perdure.node.config.tls_settings import TlsConfig
from perdure.node.config.values import Address
from perdure.node.ingress.routes import HEALTH_PATHS
from perdure.server.port_addresses import find_addresses
from perdure.web.codec_selection import make_server_codec
from perdure.web.exchange import Application, Exchange

if TYPE_CHECKING:  # Imported when the first port opens, since an embedded node may have none.
    from perdure.server.admin_socket import AdminSocket
    from perdure.web.prebound_socket import HeldPort
    from perdure.web.server import HttpServer
    from perdure.web.server_connection import ServerConnection
    from perdure.web.tls import ServerTls
    from perdure.web.tls_files import CurrentContext

log = logger("node")

# How often a node checks that its Unix socket still exists.
SOCKET_CHECK_MS = 1_000


_CLOSE_TIMEOUT_S = 1.0
# These paths are exempt from ``tls.required``, for container and load balancer probes.
_HEALTH_PATHS = ("/health", *HEALTH_PATHS)


class Guarded(Application, Protocol):
    """An HTTP application that can reject a request by its headers, before the body is read."""

    def on_head(self, exchange: Exchange) -> None:
        """Called when a request's headers arrive. It may respond without waiting for the body."""
        ...


class _OpenListener(msgspec.Struct, frozen=True):
    name: Listener
    address: Address
    url: str
    server: "HttpServer"


class HttpListeners:
    """Opens and closes a node's HTTP listeners.

    If ``is_shared`` is true, several engine processes listen on the same ingress and admin ports.
    """

    last_request_ms = LAST_REQUEST_MS

    def __init__(self, config: Config, clock: Clock, *, is_shared: bool = False) -> None:
        self._config = config
        self._http_core = config.http_core.value
        self._clock = clock
        self._idle_ms = config.http_idle_timeout_ms
        self._is_shared = is_shared
        self._open: list[_OpenListener] = []
        self._held: dict[Listener, HeldPort] = {}
        self._socket: AdminSocket | None = None
        self._held_socket: socket.socket | None = None
        self._socket_server: HttpServer | None = None
        self._socket_keeper: asyncio.Task[None] | None = None
        self._tls_config = config.tls
        self._tls: ServerTls | None = None
        # The node must set a listener's authenticator before opening its port.
        self.gates: dict[Listener, Authenticator] = {}

    def is_wanted(self, name: Listener) -> bool:
        """Returns whether the given listener should open a network port.

        This is always True here. A subclass can override it to run a node without some ports.
        """
        return True

    @property
    def urls(self) -> dict[Listener, str]:
        """The URL at which clients reach each open listener."""
        return {listener.name: listener.url for listener in self._open}

    @property
    def addresses(self) -> ServerAddresses:
        """The addresses at which workers reach the ingress and the admin API."""
        ports = {name: held.port for name, held in self._held.items()}
        ports |= {listener.name: listener.address.port for listener in self._open}
        return find_addresses(self._config, ports)

    def ingress_url(self) -> str:
        """Returns the ingress URL, or an empty string if the ingress isn't listening yet."""
        return self.urls.get(Listener.INGRESS, "")

    def connections(self, name: Listener) -> "Collection[ServerConnection]":
        """Returns a live view of a listener's connections, which is empty if it has no port."""
        return next((each.server.connections for each in self._open if each.name is name), ())

    async def hold(self, name: Listener, address: Address) -> None:
        """Binds a port early, so that connections queue up until ``open`` is called.

        Raises:
            AddressInUse: Another process is listening on the address.
        """
        from perdure.web.prebound_socket import HeldPort

        held = HeldPort()
        try:
            await held.listen(address.listen_host, address.port, is_shared=self._is_shared)
        except OSError as error:
            raise _in_use(name, address, error) from error
        self._held[name] = held

    async def share(self, name: Listener, bound: socket.socket) -> None:
        """Uses a socket that another process has bound, instead of binding the listener's port.

        The other process keeps the socket open after this process exits.
        """
        from perdure.web.prebound_socket import HeldPort

        self._held[name] = held = HeldPort()
        await held.share(bound)

    async def open(
        self,
        name: Listener,
        make_application: Callable[[], Application],
        address: Address,
        advertised_url: str | None,
    ) -> str:
        """Listens on ``address`` and returns the advertised URL.

        Raises:
            AddressInUse: Another process is listening on the address.
            InvalidConfiguration: The certificate can't be used.
        """
        if self._tls is None and (certificate := open_certificate(self._tls_config)) is not None:
            from perdure.web.tls import ServerTls

            self._tls = ServerTls(certificate.get)
        application = make_application()
        server = self._make_server(application, *self._checks(name, application))
        is_shared = self._is_shared and name is not Listener.NODE
        held = self._held.pop(name, None)
        try:
            if held is not None:
                port = await self._serve_held(server, held)
            else:
                port = await server.listen(
                    address.listen_host, address.port, is_shared=is_shared, tls=self._tls
                )
        except OSError as error:
            raise _in_use(name, address, error) from error
        url = advertised(advertised_url, address, port, has_tls=self._tls is not None)
        bound = Address(address.host, port)
        self._open.append(_OpenListener(name, bound, url, server))
        log.info("node.listening", listener=name.value, address=str(bound))
        return url

    async def _serve_held(self, server: "HttpServer", held: "HeldPort") -> int:
        return await server.take(held, self._tls)

    def _checks(self, name: Listener, application: Application) -> list[OnHead]:
        checks: list[OnHead] = [_reject_plain] if self._tls_config.required else []
        on_head: OnHead | None = getattr(application, "on_head", None)  # See ``Guarded``.
        if on_head is not None:
            checks.append(_behind(self.gates.get(name), on_head))
        return checks

    def hold_socket(self, folder: Path) -> None:
        """Binds the admin API's Unix socket in ``folder``, or logs a warning if it can't.

        Connections queue up until ``open_socket`` is called.
        """
        from perdure.server.admin_socket import AdminSocket
        from perdure.web.prebound_socket import BACKLOG

        self._socket = AdminSocket(folder)
        try:
            self._held_socket = self._socket.open()
        except OSError as error:
            _report_unavailable(self._socket, error)
        else:
            self._held_socket.listen(BACKLOG)

    async def open_socket(self, application: Guarded) -> None:
        """Serves the admin API on the socket that ``hold_socket`` has bound, if there is one."""
        from perdure.access.local_user import admit_local_user

        held, self._held_socket = self._held_socket, None
        if self._socket is None or held is None:
            return
        server = self._make_server(application, admit_local_user, application.on_head)
        await server.listen_unix(held)
        self._socket_server = server
        self._socket_keeper = spawn_critical(_keep_socket(self._socket, server), "admin.socket")

    def socket_path(self) -> str:
        """Returns the path of ``admin.sock``, or an empty string if the socket isn't open.

        The path may be a symlink, and stays valid if the socket has to be recreated elsewhere.
        """
        if self._socket is None or self._socket_server is None:
            return ""
        return str(self._socket.path)

    def socket_address(self) -> str:
        """Returns the path that the Unix socket is bound to, or an empty string if it isn't open.

        Unlike ``socket_path``, this is never a symbolic link, so workers of any release can use it.
        """
        if self._socket is None or self._socket_server is None:
            return ""
        return str(self._socket.address)

    def _make_server(self, application: Application, *checks: OnHead) -> "HttpServer":
        from perdure.web.server import HttpServer, ServerLimits

        make_codec = partial(make_server_codec, self._http_core)
        limits = ServerLimits(idle_ms=self._idle_ms)
        return HttpServer(application, make_codec, self._clock, limits, _chain_checks(*checks))

    def stop_accepting(self) -> None:
        """Stops accepting connections and removes ``admin.sock``. Open connections are kept."""
        for held in self._held.values():
            held.close()
        self._held.clear()
        if self._held_socket is not None:
            self._held_socket.close()
            self._held_socket = None
        if self._socket_keeper is not None:
            self._socket_keeper.cancel()
        if self._socket is not None:
            self._socket.remove()
        if self._socket_server is not None:
            self._socket_server.stop_accepting()
        for listener in self._open:
            listener.server.stop_accepting()

    async def retire(self) -> None:
        """Asks ingress clients to reconnect elsewhere, while still serving their requests."""
        for listener in self._open:
            if listener.name is Listener.INGRESS:
                await listener.server.retire(self.last_request_ms / 1000)

    async def aclose(self) -> None:
        """Closes all connections, giving in-flight requests one second to finish."""
        servers = [listener.server for listener in self._open]
        if self._socket_server is not None:
            servers.append(self._socket_server)
        await asyncio.gather(*(server.aclose(_CLOSE_TIMEOUT_S) for server in servers))

    def statistics(self) -> tuple[ListenerStatistics, ...]:
        return tuple(
            ListenerStatistics(
                listener.name, str(listener.address), listener.url, listener.server.statistics()
            )
            for listener in self._open
        )


async def _keep_socket(admin_socket: "AdminSocket", server: "HttpServer") -> None:
    """Recreates the socket whenever its file is deleted. Open connections are not affected."""
    is_reported = False
    while True:
        await asyncio.sleep(SOCKET_CHECK_MS / 1000)
        if admin_socket.is_intact():
            continue
        server.stop_accepting()
        try:
            await server.listen_unix(admin_socket.open())
        except OSError as error:
            if not is_reported:
                _report_unavailable(admin_socket, error)
            is_reported = True
        else:
            is_reported = False
            log.info("admin.socket.restored", path=str(admin_socket.address))


def _report_unavailable(admin_socket: "AdminSocket", error: OSError) -> None:
    advice = "commands on this machine can only reach the node through its network address"
    folder = str(admin_socket.path.parent)
    log.warning("admin.socket.unavailable", folder=folder, reason=error, advice=advice)


def _in_use(name: Listener, address: Address, error: OSError) -> AddressInUse:
    key = "bind-address" if name is Listener.NODE else f"{name.value}.bind-address"
    return AddressInUse.at(address, error, key)


def open_certificate(tls: TlsConfig) -> "CurrentContext | None":
    """Loads the TLS certificate for the HTTP listeners, or returns None if TLS isn't configured.

    Raises:
        InvalidConfiguration: A setting is missing, or a file can't be used.
    """
    if tls.certificate_file is not None and tls.key_file is not None:
        from perdure.web.tls_files import certificate_of_server

        opened = certificate_of_server(
            tls.certificate_file, tls.key_file, tls.client_authority_file
        )
        opened.get()  # Load the files now, so that invalid ones fail at startup.
        return opened
    if tls.certificate_file is not None or tls.key_file is not None:
        raise InvalidConfiguration(
            "tls.certificate-file and tls.key-file must be used together: set both"
        )
    if tls.required or tls.client_authority_file is not None:
        raise InvalidConfiguration(
            "the settings under `tls` have no effect, because there is no certificate: set "
            "tls.certificate-file and tls.key-file, for example to files generated by `perdure "
            "tls create`"
        )
    return None


def _behind(gate: Authenticator | None, on_head: OnHead) -> OnHead:
    """Wraps ``on_head`` to defer a request while ``gate`` fetches the public key for its token."""
    if gate is None:
        return on_head

    def check(exchange: Exchange) -> None:
        if not gate.hold(exchange, on_head):
            on_head(exchange)

    return check


def _chain_checks(*checks: OnHead) -> OnHead | None:
    """Returns a callback that runs ``checks`` on a request in order, until one of them responds.

    Returns None if no checks are given.
    """
    if len(checks) < 2:  # Avoid a wrapper on the ingress's hot path.
        return checks[0] if checks else None

    def check(exchange: Exchange) -> None:
        for validate in checks:
            if not exchange.is_finished:
                validate(exchange)

    return check


def _reject_plain(exchange: Exchange) -> None:
    """Rejects plaintext requests, except for health checks."""
    is_plain = exchange.get_extra_info("ssl_object") is None
    if is_plain and exchange.target.partition("?")[0] not in _HEALTH_PATHS:
        exchange.reject(400, "this port requires TLS: use https:// instead of http://")
