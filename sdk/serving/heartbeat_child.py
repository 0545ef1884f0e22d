"""A child process that sends heartbeats on behalf of a blocked worker.

The child's standard input is a socket. The worker's event loop regularly writes a URL path to this
socket. When the writes stop, the child starts posting heartbeats to that path on the server.

Most imports are deferred, because the child is almost always idle. See ``heartbeat.py`` for the
design.
"""

import os
import select
import signal
import sys

BLOCKED_S = 4.0
"""A heartbeat is sent each time that the worker has written nothing for this long."""
URL_VARIABLE = "_PERDURE_HEARTBEAT_URL"
"""The environment variable for the server's URL, which keeps any password out of ``ps``."""


def main() -> None:
    worker, blocked_s, target = os.getppid(), float(sys.argv[1]), ""
    # Some platforms signal every process at shutdown, but steps keep running for a grace period.
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    os.write(0, b"\n")
    while True:
        if select.select([0], [], [], blocked_s)[0]:
            if not (data := os.read(0, 1 << 20)):
                return
            target = data.split()[-1].decode()
        elif os.getppid() != worker:  # a fork of the worker is keeping the socket open
            return
        elif target:
            _send(target)


def _send(target: str) -> None:
    import asyncio
    from contextlib import suppress

    from perdure.sdk.serving.server_route import ServerRoute

    with suppress(OSError):  # the server will rightly treat an unreachable worker as dead
        asyncio.run(ServerRoute(os.environ[URL_VARIABLE]).post(target, b""))
