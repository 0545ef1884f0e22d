"""A switch in user space between network namespaces: ``python -m tests.system.namespaces.switch``.

The process creates a namespace for each host, with a TAP device as its ``eth0``. It forwards frames
between the devices, and drops or delays them as ``links.py`` decides. So faults need no kernel
module, and the network disappears with the process. Published ports work as with a container
engine: the process listens on 127.0.0.1, and connects to the host from a namespace called
``gateway``. The same ports are open in that namespace, for clients that have entered it.

Commands are JSON documents on standard input, one per line. Each gets a response of one line. The
first command creates the network:
``{"up": {"seed": 1, "hosts": {"node-1": "10.83.0.11"}, "ports": [[8081, "node-1", 8080]]}}``.
Then follow ``latency``, ``cut``, ``loss``, ``delay``, ``heal`` and ``count``. The process ends with
its input.
"""

import asyncio
import contextlib
import ctypes
import fcntl
import json
import os
import random
import socket
import struct
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from tests.system.namespaces.links import Link, Links

GATEWAY = "gateway"
NETWORK = "10.83.0"
GATEWAY_ADDRESS = f"{NETWORK}.1"
_PREFIX_BITS = 24
_CLONE_NEWNET = 0x4000_0000
_TUNSETIFF = 0x4004_54CA
_TAP_WITHOUT_HEADER = 0x0002 | 0x1000
_FRAME_BYTES_MAX = 2_048
_FRAMES_AT_ONCE = 64
_MAC_BYTES = 6
_ETHERNET_HEADER_BYTES = 14
_CONNECT_SECONDS = 5.0
_CHUNK_BYTES = 64 * 1024

_libc = ctypes.CDLL(None, use_errno=True)


def enter(namespace_fd: int) -> None:
    """Moves this thread into a network namespace."""
    if _libc.setns(namespace_fd, _CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "setns")


def mac(address: str) -> str:
    """Returns the hardware address of a host: a local address that contains its IP address."""
    return ":".join(["02", "00", *(f"{int(part):02x}" for part in address.split("."))])


@dataclass(frozen=True, slots=True)
class Host:
    """A namespace with its ``eth0``. Both descriptors stay open until the process ends."""

    name: str
    address: str
    namespace_fd: int
    tap_fd: int

    @property
    def mac(self) -> bytes:
        return bytes(int(part, 16) for part in mac(self.address).split(":"))


class Switch:
    """Forwards frames between hosts."""

    def __init__(self, seed: int, hosts: dict[str, str]) -> None:
        self.links = Links(random.Random(f"{seed}/links"))
        self.carried_bytes = Counter[Link]()  # of IP packets, including their headers
        self._home_fd = os.open("/proc/self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
        self._by_mac: dict[bytes, Host] = {}
        self.hosts = {name: self._make(name, address, hosts) for name, address in hosts.items()}

    def namespaces(self) -> dict[str, str]:
        """Returns the path of each host's namespace, for ``nsenter``."""
        pid = os.getpid()
        return {name: f"/proc/{pid}/fd/{item.namespace_fd}" for name, item in self.hosts.items()}

    def start(self) -> None:
        """Starts to forward frames."""
        loop = asyncio.get_running_loop()
        for host in self.hosts.values():
            loop.add_reader(host.tap_fd, self._receive, host)

    def connection(self) -> socket.socket:
        """Returns a TCP socket in the gateway's namespace."""
        enter(self.hosts[GATEWAY].namespace_fd)
        try:
            return socket.socket()
        finally:
            enter(self._home_fd)

    def _make(self, name: str, address: str, all_hosts: dict[str, str]) -> Host:
        if _libc.unshare(_CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "unshare")
        try:
            namespace_fd = os.open("/proc/self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
            tap_fd = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
            fcntl.ioctl(tap_fd, _TUNSETIFF, struct.pack("16sH22x", b"eth0", _TAP_WITHOUT_HEADER))
            # Hardware addresses are set in advance, so that a cut doesn't look like a missing host.
            neighbours = (
                f"neigh add {other} lladdr {mac(other)} dev eth0 nud permanent"
                for other in all_hosts.values()
                if other != address
            )
            _ip(
                "link set lo up",
                f"link set eth0 address {mac(address)}",
                f"addr add {address}/{_PREFIX_BITS} dev eth0",
                "link set eth0 up",
                *neighbours,
            )
        finally:
            enter(self._home_fd)
        host = Host(name, address, namespace_fd, tap_fd)
        self._by_mac[host.mac] = host
        return host

    def _receive(self, source: Host) -> None:
        for _ in range(_FRAMES_AT_ONCE):
            try:
                frame = os.read(source.tap_fd, _FRAME_BYTES_MAX)
            except BlockingIOError:
                return
            target = self._by_mac.get(frame[:_MAC_BYTES])
            if target is None:
                continue  # Multicast is not needed here.
            seconds = self.links.transit_seconds(source.name, target.name)
            if seconds is None:
                continue
            self.carried_bytes[source.name, target.name] += len(frame) - _ETHERNET_HEADER_BYTES
            if seconds == 0:
                _put(target, frame)
            else:
                asyncio.get_running_loop().call_later(seconds, _put, target, frame)


def _put(target: Host, frame: bytes) -> None:
    with contextlib.suppress(BlockingIOError):  # A full queue drops frames, as in any network.
        os.write(target.tap_fd, frame)


def _ip(*lines: str) -> None:
    """Runs commands of ``ip`` in the namespace of this thread."""
    subprocess.run(["ip", "-batch", "-"], input="\n".join(lines), text=True, check=True)


class Forwarder:
    """Forwards connections from a port of this machine to a port of a host."""

    def __init__(self, switch: Switch, address: str, port: int) -> None:
        self._switch = switch
        self._address = (address, port)
        # Keeps the tasks alive: the event loop has only weak references to them.
        self._open: set[asyncio.Task[None] | None] = set()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Forwards one connection until both sides have closed it."""
        task = asyncio.current_task()
        self._open.add(task)
        try:
            await self._carry(reader, writer)
        except asyncio.CancelledError:
            pass  # The switch stops. Otherwise asyncio would log the cancellation as an error.
        finally:
            self._open.discard(task)

    async def _carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        loop = asyncio.get_running_loop()
        upstream = self._switch.connection()
        upstream.setblocking(False)
        try:
            async with asyncio.timeout(_CONNECT_SECONDS):
                await loop.sock_connect(upstream, self._address)
            upstream_reader, upstream_writer = await asyncio.open_connection(sock=upstream)
        except OSError:  # Refused, unreachable, or a timeout: the client's connection ends.
            upstream.close()
            writer.close()
            return
        try:
            await asyncio.gather(pipe(reader, upstream_writer), pipe(upstream_reader, writer))
        except OSError:
            pass
        finally:
            upstream_writer.close()
            writer.close()


async def pipe(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Copies one direction of a connection until it ends."""
    try:
        while chunk := await reader.read(_CHUNK_BYTES):
            writer.write(chunk)
            await writer.drain()
        if writer.can_write_eof():
            writer.write_eof()
    except OSError:
        writer.transport.abort()
        raise


async def start_switch(document: dict[str, Any]) -> Switch:
    """Creates the hosts, listens on the ports, and forwards frames."""
    switch = Switch(document["seed"], document["hosts"])
    switch.start()
    for port, name, target in document["ports"]:
        forwarder = Forwarder(switch, switch.hosts[name].address, target)
        await asyncio.start_server(forwarder.serve, "127.0.0.1", port)
        listener = switch.connection()
        listener.bind(("127.0.0.1", port))
        await asyncio.start_server(forwarder.serve, sock=listener)
    return switch


def apply_command(switch: Switch, command: dict[str, Any]) -> dict[str, Any]:
    """Applies a command to the links, and returns the response."""
    links = switch.links
    match command:
        case {"cut": pairs}:
            links.set_cut(_pairs(pairs))
        case {"loss": share, "links": pairs}:
            links.set_loss(_pairs(pairs), share)
        case {"delay": seconds, "links": pairs}:
            links.set_delay(_pairs(pairs), seconds)
        case {"latency": seconds, "links": pairs}:
            links.set_latency(_pairs(pairs), seconds)
        case {"count": pairs}:
            return {"bytes": sum(switch.carried_bytes[link] for link in _pairs(pairs))}
        case {"heal": _}:
            links.heal()
        case _:
            raise ValueError(f"unknown command: {command}")
    return {}


def _pairs(pairs: Iterable[list[str]]) -> list[tuple[str, str]]:
    return [(source, target) for source, target in pairs]


async def run() -> None:
    loop = asyncio.get_running_loop()
    commands = asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(commands), sys.stdin)
    switch: Switch | None = None
    while line := await commands.readline():
        command = json.loads(line)
        if switch is None:
            switch = await start_switch(command["up"])
            response = {"namespaces": switch.namespaces()}
        else:
            response = apply_command(switch, command)
        print(json.dumps(response), flush=True)


if __name__ == "__main__":
    asyncio.run(run())
