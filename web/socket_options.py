"""Socket options for HTTP connections.

These functions access the socket underneath a transport, and never raise. A peer can reset the
connection at any moment, after which macOS rejects most calls on the socket. The transport notices
the reset at its next read or write, and reports it as usual.
"""

import asyncio
import socket
import struct
import sys
from collections.abc import Callable
from functools import partial
from typing import TypeAlias, cast

from perdure.core.keep_alive import keep_alive_options

Connection: TypeAlias = asyncio.Transport | socket.socket

# Linux's struct tcp_info: tcpi_unacked (segments), tcpi_last_ack_recv (ms), tcpi_rtt (us).
_INFO_OPTION: int = getattr(socket, "TCP_INFO", 0)
_TCP_INFO = struct.Struct("=24xI28xI8xI")
# From the same struct: tcpi_retransmits, tcpi_probes, tcpi_last_data_sent (ms), tcpi_last_ack_recv
# (ms), tcpi_notsent_bytes.
_RETRY_INFO = struct.Struct("=2xBB40xI8xI84xI")
# Values of SO_LINGER: on with a timeout of 0, and off.
_RESET_ON_CLOSE = struct.pack("ii", 1, 0)
_DELIVER_ON_CLOSE = struct.pack("ii", 0, 0)
_AF_UNIX: int | None = getattr(socket, "AF_UNIX", None)  # Windows lacks it
_QUICK_ACK: int | None = getattr(socket, "TCP_QUICKACK", None)
# A generous allowance for the granularity of the kernel's timestamps.
_CLOCK_ERROR_S = 0.1


def configure(transport: asyncio.Transport) -> None:
    """Turns off Nagle's algorithm and turns on TCP keep-alive."""
    if (sock := _tcp_socket(transport)) is not None:
        _set_option(sock, socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for option in keep_alive_options():
            _set_option(sock, *option)


def acknowledgement_of(transport: asyncio.Transport) -> Callable[[], None]:
    """Returns a function that sends a TCP ACK immediately.

    Linux delays ACKs by up to 40 ms, which stalls peers that use Nagle's algorithm. Call the
    function when the transport is open, more data is expected and there is nothing to send.
    TCP_QUICKACK doesn't persist, so it has to be set again after each read.
    """
    if _QUICK_ACK is None or (sock := _tcp_socket(transport)) is None:
        return do_nothing
    return partial(_set_option, sock, socket.IPPROTO_TCP, _QUICK_ACK, 1)


def acknowledge(transport: asyncio.Transport) -> None:
    """Sends a TCP ACK immediately. For repeated use, prefer ``acknowledgement_of``."""
    acknowledgement_of(transport)()


def do_nothing() -> None:
    """Stands in for the quick-ACK function on connections that don't support ``TCP_QUICKACK``."""


def dont_delay(transport: asyncio.WriteTransport) -> None:
    """Configures a transport so that its ``write`` passes data to the kernel before returning.

    uvloop normally defers writes until the end of the loop iteration, but writes immediately if the
    data exceeds the write buffer limit. This function sets that limit to zero.
    """
    transport.set_write_buffer_limits(0)


def reset_on_close(transport: Connection) -> None:
    """Makes the socket close with a TCP reset, even if the process is killed.

    Unsent data is discarded, and the peer can't mistake the reset for the end of a response.
    """
    _set_linger(transport, _RESET_ON_CLOSE)


def deliver_on_close(transport: asyncio.Transport) -> None:
    """Undoes ``reset_on_close``, so that unsent data is still delivered after the socket closes."""
    _set_linger(transport, _DELIVER_ON_CLOSE)


def _set_linger(transport: Connection, value: bytes) -> None:
    if (sock := _tcp_socket(transport)) is not None:
        _set_option(sock, socket.SOL_SOCKET, socket.SO_LINGER, value)


def ack_silence(transport: Connection) -> tuple[float, float] | None:
    """Returns the time since the peer's last ACK and the round-trip time, both in seconds.

    Returns None if all sent data has been acknowledged, or if TCP statistics aren't available.
    """
    if (reported := _read_tcp_info(transport)) is None:
        return None
    unacknowledged, silence_ms, round_trip_us = reported
    return (silence_ms / 1e3, round_trip_us / 1e6) if unacknowledged else None


def is_ack_overdue(transport: Connection) -> bool:
    """Returns whether the kernel is retrying a delivery, and its last attempt is unanswered.

    That attempt is a retransmission, or a probe if the peer's receive window is full. A slow reader
    answers both. Returns False if TCP statistics aren't available.
    """
    if (reported := _read_tcp_info(transport, _RETRY_INFO)) is None:
        return False
    retransmits, probes, since_sent_ms, silence_ms, unsent_bytes = reported
    # Keep-alive probes are counted too, but they are sent only if there is no data to deliver.
    return bool((retransmits and since_sent_ms < silence_ms) or (probes and unsent_bytes))


def is_host_alive(transport: asyncio.Transport, since_s: float) -> bool:
    """Returns whether the peer's kernel is still acknowledging data, even if its process is stuck.

    This is true if all sent data has been acknowledged, or if an ACK arrived in the last
    ``since_s`` seconds. It is always true for a Unix socket. For TCP, it is always false on
    platforms that don't report acknowledgements.
    """
    sock = socket_of(transport)
    if sock is not None and sock.family == _AF_UNIX:
        return True  # The socket would have closed if the peer had exited.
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


def _tcp_socket(transport: Connection) -> socket.socket | None:
    # Sockets from gevent don't subclass the standard one, nor do transports from uvloop.
    if hasattr(transport, "get_extra_info"):
        sock = socket_of(cast(asyncio.Transport, transport))
    else:
        sock = transport
    return None if sock is None or sock.family == _AF_UNIX else sock


def _set_option(sock: socket.socket, level: int, option: int, value: int | bytes) -> None:
    try:  # noqa: SIM105 - this can run after every read, and `suppress` is slower
        sock.setsockopt(level, option, value)
    except OSError:
        pass


def _read_tcp_info(
    transport: Connection, layout: struct.Struct = _TCP_INFO
) -> tuple[int, ...] | None:
    sock = _tcp_socket(transport)
    if sock is None or sys.platform != "linux":
        return None
    try:
        reported = sock.getsockopt(socket.IPPROTO_TCP, _INFO_OPTION, layout.size)
    except OSError:
        return None
    if len(reported) < layout.size:  # sandboxes that emulate Linux may report less
        return None
    return layout.unpack(reported)
