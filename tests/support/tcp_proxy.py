"""A TCP proxy on loopback that balances, stalls or cuts connections.

It runs in threads, so that it works with or without an event loop.
"""

import socket
import threading
from contextlib import suppress
from itertools import cycle, islice

_READ_BYTES = 64 * 1024


class TcpProxy:
    """Listens on ``port``, and forwards each connection to the next of ``ports`` that accepts it.

    Bytes flow to the target only while ``there`` is set, and to the client only while ``back`` is.
    """

    def __init__(self, *ports: int) -> None:
        self.there, self.back = threading.Event(), threading.Event()
        self.there.set()
        self.back.set()
        self._ports, self._turns = ports, cycle(ports)
        self._is_cut = False
        self._sockets: set[socket.socket] = set()
        self._lock = threading.Lock()  # guards the two fields above
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def cut(self) -> None:
        """Breaks all connections, and closes new ones until ``mend`` is called."""
        with self._lock:
            self._is_cut = True
            _shut_down(*self._sockets)

    def mend(self) -> None:
        self._is_cut = False

    def close(self) -> None:
        _shut_down(self._listener)  # On Linux, closing it wouldn't interrupt `accept`.
        self._listener.close()
        self.cut()
        self.there.set()
        self.back.set()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                near, _ = self._listener.accept()
                threading.Thread(target=self._serve, args=(near,), daemon=True).start()

    def _serve(self, near: socket.socket) -> None:
        with near, suppress(OSError), self._connect() as far:
            for end in (near, far):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with self._lock:
                if self._is_cut:
                    return
                self._sockets |= {near, far}
            back = threading.Thread(target=_copy, args=(far, near, self.back), daemon=True)
            back.start()
            _copy(near, far, self.there)
            back.join()
            with self._lock:
                self._sockets -= {near, far}

    def _connect(self) -> socket.socket:
        for port in islice(self._turns, len(self._ports)):
            with suppress(OSError):
                return socket.create_connection(("127.0.0.1", port))
        raise ConnectionRefusedError(f"nothing listens on {self._ports}")


def _copy(source: socket.socket, target: socket.socket, is_open: threading.Event) -> None:
    with suppress(OSError):
        while data := source.recv(_READ_BYTES):
            is_open.wait()
            target.sendall(data)
    _shut_down(source, target)


def _shut_down(*sockets: socket.socket) -> None:
    for each in sockets:
        with suppress(OSError):
            each.shutdown(socket.SHUT_RDWR)
