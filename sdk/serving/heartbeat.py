"""Heartbeats, which let a server distinguish a blocked remote worker from a dead one.

A worker can't answer pings while its event loop is blocked. TCP acknowledgements don't prove that
the worker is alive either, because they may come from a proxy.

A small child process therefore sends heartbeats while the loop is blocked (see
``heartbeat_child.py``). A thread wouldn't work, because a step may be holding the GIL.
"""

import asyncio
import os
import socket
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress

from perdure.core.import_path import python_path
from perdure.sdk.serving import heartbeat_child

_START_TIMEOUT_S = 10.0
_TICK_S = heartbeat_child.BLOCKED_S / 2
_MAIN = f"from {heartbeat_child.__name__} import main; main()"


class Heartbeat:
    """Manages the child process that sends this worker's heartbeats.

    The event loop sends the child regular ticks. If the loop is blocked, the ticks stop, and the
    child starts posting heartbeats to the server.

    Args:
        url: The server's address.
        target: Returns the path and query to which heartbeats are posted.
        warn: Called with a message if the process can't be started.
    """

    def __init__(self, url: str, target: Callable[[], str], warn: Callable[[str], None]) -> None:
        self._url = url
        self._target = target
        self._warn = warn
        self._task: asyncio.Task[None] | None = None
        self._has_started = asyncio.Event()

    async def start(self, tasks: asyncio.TaskGroup) -> bool:
        """Starts the process on first use, and returns whether it is running."""
        if self._task is None:
            self._task = tasks.create_task(self._run())
        await self._has_started.wait()
        return not self._task.done()

    def reset(self) -> None:
        """Lets ``start`` begin again, once the task group that it was given has ended."""
        self._task = None
        self._has_started.clear()

    async def _run(self) -> None:
        try:
            while True:
                await self._run_child()
        except OSError as error:
            self._warn(
                f"Can't start the heartbeat process: {str(error) or 'it timed out'}. If this "
                "machine dies behind a proxy, the server will take minutes to notice"
            )
        finally:
            self._has_started.set()

    async def _run_child(self) -> None:
        """Starts the child process, and sends it regular ticks until it exits."""
        if not sys.executable or getattr(sys, "frozen", False):
            raise OSError("this program has no separate Python interpreter")
        ours, theirs = socket.socketpair()
        with ours:
            with theirs:
                child = _spawn(self._url, theirs)
            try:
                ours.setblocking(False)
                async with asyncio.timeout(_START_TIMEOUT_S):
                    if not await asyncio.get_running_loop().sock_recv(ours, 1):
                        raise OSError("it exited immediately")
                self._has_started.set()
                while child.poll() is None:
                    with suppress(BlockingIOError, ConnectionError):
                        ours.send(f"{self._target()}\n".encode())
                    await asyncio.sleep(_TICK_S)
            finally:
                child.kill()
                child.wait()


def _spawn(url: str, link: socket.socket) -> "subprocess.Popen[bytes]":
    # A separate session keeps the child running if the terminal suspends the worker.
    return subprocess.Popen(
        [sys.executable, "-P", "-c", _MAIN, str(heartbeat_child.BLOCKED_S)],
        stdin=link.fileno(),
        env={**os.environ, **python_path(), heartbeat_child.URL_VARIABLE: url},
        start_new_session=True,
    )
