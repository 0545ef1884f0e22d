"""A server that refuses a client's connection, or fails after reading its request."""

import socket
import struct
from concurrent.futures import ThreadPoolExecutor


def provoke(client, ending):
    """Returns the exception that ``client(port)`` raises."""
    with ThreadPoolExecutor(1) as pool, socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        server.settimeout(30)
        if ending == "refuse":
            return pool.submit(client, server.getsockname()[1]).exception()
        server.listen()
        request = pool.submit(client, server.getsockname()[1])
        with server.accept()[0] as connection:
            connection.recv(65536)
            if ending == "reset":
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            elif ending == "truncate":
                connection.sendall(b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\npa")
        return request.exception()
