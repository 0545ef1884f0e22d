"""The *supervisor*, which is the parent process of the ``perdure run`` workers.

The supervisor loads no user code. When the workers share a port, the supervisor accepts each
connection and passes it to the worker with the fewest connections. The kernel would spread the load
unevenly, because a perdure server opens only a few connections.
"""

import asyncio
import os
import socket
import stat
from collections.abc import Callable
from contextlib import ExitStack, suppress

from perdure.core.output_queue import OutputQueue
from perdure.core.processes.child_process import describe_exit
from perdure.core.processes.worker_group import WorkerGroup
from perdure.core.processes.worker_process import Show, WorkerFailed, WorkerProcess

_BACKLOG = 1024
_PAUSE_S = 0.1  # the retry delay if a connection can't be accepted or handed over


def forward_pipes() -> dict[int, Show]:
    """Returns functions that forward the workers' stdout and stderr, by file descriptor.

    Output to a pipe or socket goes through a queue, so that a slow reader can't block the workers.
    Terminals and files aren't included: workers write to them directly, so colours and debuggers
    keep working.
    """
    outputs, by_inode = dict[int, Show](), dict[int, Show]()
    for number in (1, 2):
        with suppress(OSError):  # the descriptor is closed
            found = os.fstat(number)
            if stat.S_ISFIFO(found.st_mode) or stat.S_ISSOCK(found.st_mode):
                outputs[number] = by_inode.setdefault(found.st_ino, _forward(OutputQueue(number)))
    return outputs


def listen(host: str, port: int) -> list[socket.socket]:
    """Returns a listening socket for each address that ``host`` resolves to, all on the same port.

    Raises:
        OSError: An address is in use, or doesn't belong to this machine.
    """
    listeners = list[socket.socket]()
    for family, *_, address in socket.getaddrinfo(host or None, port, type=socket.SOCK_STREAM):
        listener = socket.create_server((str(address[0]), port), family=family, backlog=_BACKLOG)
        listener.setblocking(False)
        listeners.append(listener)
        # If the port was 0, the remaining addresses must use the one that was just assigned.
        port = listener.getsockname()[1]
    return listeners


async def supervise(
    group: WorkerGroup,
    count: int,
    listeners: list[socket.socket],
    on_ready: Callable[[list[str]], None],
) -> None:
    """Starts the workers, and distributes incoming connections among them.

    Runs until cancelled, and then closes ``listeners``. ``on_ready`` receives the names of the
    services once ``count`` workers are ready.

    Raises:
        WorkerFailed: During the initial startup, a worker exited before becoming ready.
    """
    failures = list[int]()

    def on_crash(worker: WorkerProcess) -> bool:
        if not group.has_started and worker.services is None:
            failures.append(worker.child.exit_code or 0)
        return not failures

    group.on_crash = on_crash
    group.start()
    try:
        await group.wait_until(lambda: failures or len(group.serving) == count)
        if failures:
            raise WorkerFailed(f"a worker can't start ({describe_exit(failures[0])})")
        group.has_started = True
        on_ready(group.serving[0].services or [])
        await asyncio.gather(asyncio.Event().wait(), *(_accept(each, group) for each in listeners))
    finally:
        for listener in listeners:
            listener.close()


async def _accept(listener: socket.socket, group: WorkerGroup) -> None:
    loop = asyncio.get_running_loop()
    while True:
        try:
            connection, _ = await loop.sock_accept(listener)
        except OSError:  # the client has gone, or too many files are open
            await asyncio.sleep(_PAUSE_S)
            continue
        with ExitStack() as on_cancel:
            on_cancel.enter_context(connection)
            while not _distribute(connection, group):  # noqa: ASYNC110
                await asyncio.sleep(_PAUSE_S)
            on_cancel.pop_all()


def _distribute(connection: socket.socket, group: WorkerGroup) -> bool:
    workers = sorted(group.serving, key=lambda worker: worker.connection_count)
    return any(worker.give(connection) for worker in workers)


def _forward(queue: OutputQueue) -> Show:
    def show(_: str, lines: list[bytes]) -> None:
        queue.write(b"\n".join([*lines, b""]))

    return show
