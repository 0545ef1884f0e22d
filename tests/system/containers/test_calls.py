"""What counts as a failed call while a cluster changes."""

import json
import socket
import struct
import threading
from collections.abc import Iterator

import pytest
from tests.system.containers.calls import Address, Calls

_RESET = struct.pack("ii", 1, 0)  # SO_LINGER: closing the connection resets it


class Greeter:
    """Resets the first connection, and answers the others."""

    def __init__(self) -> None:
        self.socket = socket.create_server(("127.0.0.1", 0))
        self.answered = threading.Event()
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        connection, _ = self.socket.accept()
        connection.recv(10_000)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
        connection.close()
        while True:
            try:
                connection, _ = self.socket.accept()
            except OSError:  # closed at the end of the test
                return
            with connection, connection.makefile("rb") as request:
                size = 0
                while (line := request.readline().strip()) != b"":
                    name, _, value = line.partition(b":")
                    size = int(value) if name.lower() == b"content-length" else size
                body = json.dumps(f"Hello, {json.loads(request.read(size))}!").encode()
                head = b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n" % len(body)
                connection.sendall(head + body)
            self.answered.set()


@pytest.fixture
def addresses() -> Iterator[tuple[Greeter, list[Address]]]:
    greeter = Greeter()
    with socket.create_server(("127.0.0.1", 0)) as closed:
        refused = closed.getsockname()
    yield greeter, [refused, greeter.socket.getsockname()]
    greeter.socket.close()


def test_reset_call_fails(addresses: tuple[Greeter, list[Address]]) -> None:
    greeter, known = addresses
    with pytest.raises(AssertionError, match="1 calls failed"), Calls("once", lambda: known):
        assert greeter.answered.wait(60)


def test_repeated_call_succeeds(addresses: tuple[Greeter, list[Address]]) -> None:
    greeter, known = addresses
    with Calls("repeated", lambda: known, repeat=True) as calls:
        assert greeter.answered.wait(60)
    (cause,) = calls.record.repeated
    assert "ConnectionResetError" in cause
