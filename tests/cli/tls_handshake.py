"""An in-memory TLS handshake, for testing generated certificates."""

import ssl


def connect(client: ssl.SSLContext, server: ssl.SSLContext, server_name: str) -> ssl.SSLObject:
    """Performs a TLS handshake in memory; returns the side of the server."""
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    sides = [
        client.wrap_bio(to_client, to_server, server_hostname=server_name),
        server.wrap_bio(to_server, to_client, server_side=True),
    ]
    for side in sides * 3:  # the server may ask for another key first
        try:
            side.do_handshake()
        except ssl.SSLWantReadError:
            continue  # it is the other side's turn
    return sides[1]
