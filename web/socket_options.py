"""Socket options of HTTP connections.

The transport owns the socket; these functions reach through to it. None of them raises an error. A
peer can reset its connection at any moment, after which macOS rejects most calls on the socket. The
transport notices the reset at its next read or write, and reports it as usual.
"""

import asyncio
import socket
import struct
import sys
from collections.abc import Callable
from functools import partial

from perdure.core.keep_alive import keep_alive_options

# Linux's struct tcp_info: tcpi_unacked (segments), tcpi_last_ack_recv (ms), tcpi_rtt (us).
_INFO_OPTION: int = getattr(socket, "TCP_INFO", 0)
_TCP_INFO = struct.Struct("=24xI28xI8xI")
# Values of SO_LINGER: on with a timeout of 0, and off.
_RESET_ON_CLOSE = struct.pack("ii", 1, 0)
_DELIVER_ON_CLOSE = struct.pack("ii", 0, 0)
_AF_UNIX: int | None = getattr(socket, "AF_UNIX", None)  # Windows lacks it
_QUICK_ACK: int | None = getattr(socket, "TCP_QUICKACK", None)
# The kernel's times are this exact, and more.
_CLOCK_ERROR_S = 0.1


def configure(transport: asyncio.Transport) -> None:
    """Turns off Nagle's algorithm and turns on TCP keep-alive."""
    if (sock := _tcp_socket(transport)) is not None:
        _set_option(sock, socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for option in keep_alive_options():
            _set_option(sock, *option)


def acknowledgement_of(transport: asyncio.Transport) -> Callable[[], None]:
    """Returns a function that acknowledges received data now.

    Call it while more is expected, nothing is sent back, and the transport is open. Linux otherwise
    waits for up to 40 ms. Peers with Nagle's algorithm send the rest of a message only after that.
    The option holds until the next read, so it is set after each one.
    """
    if _QUICK_ACK is None or (sock := _tcp_socket(transport)) is None:
        return do_nothing
    return partial(_set_option, sock, socket.IPPROTO_TCP, _QUICK_ACK, 1)


def acknowledge(transport: asyncio.Transport) -> None:
    """Acknowledges received data now, on a connection that rarely needs it."""
    acknowledgement_of(transport)()


def do_nothing() -> None:
    """Stands for an option that the connection doesn't have."""


def dont_delay(transport: asyncio.WriteTransport) -> None:
    """Lets the next ``write`` pass its data on to the system before it returns.

    uvloop otherwise waits for the end of the turn, and so for all that runs before. It writes at
    once what its buffer may not hold.
    """
    transport.set_write_buffer_limits(0)


def reset_on_close(transport: asyncio.Transport) -> None:
    """Makes the socket end with a TCP reset, even if the process is killed.

    The peer can't take a reset for the end of a response, and unsent bytes are dropped.
    """
    _set_linger(transport, _RESET_ON_CLOSE)


def deliver_on_close(transport: asyncio.Transport) -> None:
    """Restores the default: bytes written before the close are still delivered."""
    _set_linger(transport, _DELIVER_ON_CLOSE)


def _set_linger(transport: asyncio.Transport, value: bytes) -> None:
    if (sock := _tcp_socket(transport)) is not None:
        _set_option(sock, socket.SOL_SOCKET, socket.SO_LINGER, value)


def ack_silence(transport: asyncio.Transport) -> tuple[float, float] | None:
    """Returns the seconds since the peer's last acknowledgement, and the round-trip time.

    Returns None if no bytes are unacknowledged, or if the system doesn't report it.
    """
    if (reported := _read_tcp_info(transport)) is None:
        return None
    unacknowledged, silence_ms, round_trip_us = reported
    return (silence_ms / 1e3, round_trip_us / 1e6) if unacknowledged else None


def is_host_alive(transport: asyncio.Transport, since_s: float) -> bool:
    """Returns whether the peer's machine acknowledges data, whatever its process does.

    ``since_s``: how many seconds ago something was sent. Returns False if the system doesn't
    report acknowledgements.
    """
    sock = socket_of(transport)
    if sock is not None and sock.family == _AF_UNIX:
        return True  # the end of the peer's process would have closed it
    if (reported := _read_tcp_info(transport)) is None:
        return False
    unacknowledged, silence_ms, _ = reported
    return not unacknowledged or silence_ms / 1e3 <= since_s + _CLOCK_ERROR_S


def socket_of(transport: asyncio.BaseTransport) -> socket.socket | None:
    """Returns the transport's socket, or None if it has none or the connection is gone."""
    try:
        sock: socket.socket | None = transport.get_extra_info("socket")
    except OSError:  # uvloop looks up the socket's address
        return None
    return sock


def _tcp_socket(transport: asyncio.Transport) -> socket.socket | None:
    sock = socket_of(transport)
    return None if sock is None or sock.family == _AF_UNIX else sock


def _set_option(sock: socket.socket, level: int, option: int, value: int | bytes) -> None:
    try:  # noqa: SIM105 - this can run after every read, and `suppress` is slower
        sock.setsockopt(level, option, value)
    except OSError:
        pass


def _read_tcp_info(transport: asyncio.Transport) -> tuple[int, int, int] | None:
    sock = _tcp_socket(transport)
    if sock is None or sys.platform != "linux":
        return None
    try:
        reported = sock.getsockopt(socket.IPPROTO_TCP, _INFO_OPTION, _TCP_INFO.size)
    except OSError:
        return None
    if len(reported) < _TCP_INFO.size:  # sandboxes that emulate Linux may report less
        return None
    unacknowledged, silence_ms, round_trip_us = _TCP_INFO.unpack(reported)
    return unacknowledged, silence_ms, round_trip_us
