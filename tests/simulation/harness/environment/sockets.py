"""Simulated TCP connections, as asyncio transports, for the product's own HTTP code.

A side that is cut off neither sends nor receives, and a reset that it misses is lost. It learns
that its peer has closed the connection only when it sends data. The kernel acknowledges data
while its process is frozen, and reports that through ``TCP_INFO``.
"""

import asyncio
import random
import socket
from collections import deque
from collections.abc import Callable
from contextvars import Context, copy_context
from typing import Any

from perdure.web.socket_options import _TCP_INFO

_LATENCY_S = 0.0002, 0.005


class Sockets:
    """The connections between hosts, which are identified by name."""

    def __init__(self, dice: random.Random) -> None:
        self.context = copy_context()
        self.cut = set[str]()
        self.open: list[SimSocket] = []
        self._dice = dice

    def latency(self) -> float:
        return self._dice.uniform(*_LATENCY_S)

    def pair(self, one: str, other: str) -> "tuple[SimSocket, SimSocket]":
        ends = SimSocket(self, one), SimSocket(self, other)
        ends[0].peer, ends[1].peer = ends[1], ends[0]
        self.open += ends
        return ends

    def reconnect(self, host: str) -> None:
        self.cut.discard(host)
        for each in [*self.open]:
            each.transmit()

    def reset(self, host: str) -> None:
        """Resets all connections of a host. The others notice only if it isn't cut off."""
        for each in [*self.open]:
            if each.host == host:
                each.abort()


class SimSocket(asyncio.Transport):
    """One end of a connection. It is both the transport and the socket behind it."""

    family = socket.AF_INET
    peer: "SimSocket"
    _protocol: Any
    _owner: Context

    def __init__(self, sockets: Sockets, host: str) -> None:
        super().__init__()
        self.host = host
        self._sockets = sockets
        self._loop = asyncio.get_running_loop()
        self._unacknowledged: list[bytes] = []  # an empty item is the end of the stream
        self._unread: deque[bytes] = deque()
        self._heard_at = self._loop.time()
        self._is_closing = self._is_gone = self._is_paused = self._has_protocol = False

    # --- The transport ----------------------------------------------------------------------------

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol, self._owner, self._has_protocol = protocol, copy_context(), True
        if self._is_closing:
            self._loop.call_soon(protocol.connection_lost, ConnectionResetError("reset by peer"))
        self._read_soon()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self if name == "socket" else default

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if data and not self._is_closing:
            self._send(bytes(data))

    def close(self) -> None:
        if not self._is_closing:
            self._send(b"")
            self._notify_lost(None)

    def abort(self) -> None:
        self._drop(None)
        self._after_latency(self._deliver_reset)

    def is_closing(self) -> bool:
        return self._is_closing

    def can_write_eof(self) -> bool:
        return False

    def get_write_buffer_size(self) -> int:
        return 0

    def pause_reading(self) -> None:
        self._is_paused = True

    def resume_reading(self) -> None:
        self._is_paused = False
        self._read_soon()

    # --- The socket -------------------------------------------------------------------------------

    def setsockopt(self, level: int, option: int, value: Any) -> None:
        """Ignores the option. Pings always come before TCP keep-alive would."""

    def getsockopt(self, level: int, option: int, size: int) -> bytes:
        assert (level, option) == (socket.IPPROTO_TCP, socket.TCP_INFO)
        silence_ms = int((self._loop.time() - self._heard_at) * 1000)
        return _TCP_INFO.pack(len(self._unacknowledged), silence_ms, int(_LATENCY_S[1] * 1e6))

    # --- The kernel -------------------------------------------------------------------------------

    def transmit(self) -> None:
        if not self._unacknowledged or self._is_cut():
            return
        if self.peer._is_closing:
            self._drop(ConnectionResetError("reset by peer"))
            return
        self.peer._unread += self._unacknowledged
        self._unacknowledged = []
        self._heard_at = self.peer._heard_at = self._loop.time()
        self.peer._read_soon()
        if self._is_closing:
            self._drop(None)

    def _send(self, data: bytes) -> None:
        if not self._unacknowledged:
            self._after_latency(self.transmit)
        self._unacknowledged.append(data)

    def _deliver_reset(self) -> None:
        if not self._is_cut():
            self.peer._drop(ConnectionResetError("reset by peer"))

    def _drop(self, error: Exception | None) -> None:
        if not self._is_gone:
            self._is_gone = True
            self._unacknowledged.clear()
            self._sockets.open.remove(self)
            self._notify_lost(error)

    def _notify_lost(self, error: Exception | None) -> None:
        if not self._is_closing:
            self._is_closing = True
            if self._has_protocol:
                self._loop.call_soon(self._protocol.connection_lost, error, context=self._context())

    def _read_soon(self) -> None:
        if self._has_protocol and self._unread:
            self._loop.call_soon(self._read, context=self._context())

    def _read(self) -> None:
        while self._unread and not (self._is_paused or self._is_closing):
            if data := self._unread.popleft():
                self._protocol.data_received(data)
            elif not self._protocol.eof_received():
                self.close()

    def _context(self) -> Context:
        return self._owner.copy()

    def _is_cut(self) -> bool:
        return self.host in self._sockets.cut or self.peer.host in self._sockets.cut

    def _after_latency(self, callback: Callable[[], None]) -> None:
        sockets = self._sockets
        self._loop.call_later(sockets.latency(), callback, context=sockets.context.copy())
