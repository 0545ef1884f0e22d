"""The process that loads a worker's program, replays one journal and exits."""

import asyncio
import logging
import os
import pickle
import resource
import socket
import stat
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from traceback import walk_stack
from typing import Any

from perdure.core.limits import INSPECTION_REPLAY_MEMORY_BYTES_MAX
from perdure.core.processes.child_process import arm_lifeline
from perdure.sdk.runtime.loop import DurableLoop
from perdure.sdk.serialization.payloads import PayloadCodec
from perdure.sdk.serving.app import App
from perdure.sdk.serving.inspection.description import CannotLoad
from perdure.sdk.serving.inspection.loading import describe_changes, load_handler
from perdure.sdk.serving.inspection.messages import LENGTH, CodecSetup, Message, Replay, pack
from perdure.sdk.serving.inspection.replies import start_replay, timed_out
from perdure.sdk.source_location import describe_line, is_users
from perdure.sdk.steps.descriptors import Descriptor, list_descriptors
from perdure.sdk.steps.process_errors import unpack_error

_NETWORK_EVENTS = ("socket.connect", "socket.sendmsg", "socket.sendto")


def main() -> None:
    worker = connect()
    program, name = worker.receive()
    with isolated_import(worker):
        handler = load_handler(program, name)
    replay: Replay = worker.receive()
    app = App(handler.service, codec=worker.make_codec(replay.codec), inspection="off")
    app.loaded_at_ms = program.loaded_at_ms
    other_threads = {*sys._current_frames()}
    finished = start_replay(app, replay.request, describe_changes(program, handler, replay.code))
    try:
        reply = finished.result(replay.seconds)
    except TimeoutError:
        reply = timed_out(replay.request.invocation, _find_running_line(other_threads))
    worker.send(Message.FINISHED, reply)
    os._exit(0)  # the program's exit handlers could remove something that the worker still uses


def connect() -> "WorkerLink":
    """Ties this process to the worker that started it."""
    arm_lifeline()
    with suppress(OSError):  # if memory runs out, Linux should kill this process, not the worker
        Path("/proc/self/oom_score_adj").write_text("1000")
    return WorkerLink(socket.socket(fileno=int(sys.argv[1])))


@contextmanager
def isolated_import(worker: "WorkerLink") -> Iterator[None]:
    """Cuts this process off after the block has imported the program, or exits if it couldn't."""
    inherited = list_descriptors()
    logging.disable(sys.maxsize)  # the worker has already logged all of this
    try:
        yield
    except CannotLoad as error:
        worker.send(Message.UNLOADABLE, str(error))
        os._exit(0)
    logging.disable(sys.maxsize)  # the import may have turned it back on
    _disconnect(list_descriptors(since=inherited))
    _limit_memory()
    worker.send(Message.LOADED, None)


class WorkerLink:
    """The connection to the worker."""

    def __init__(self, connection: socket.socket) -> None:
        connection.set_inheritable(False)
        connection.setblocking(True)
        self._connection = connection
        self._reader = connection.makefile("rb")
        self._lock = threading.RLock()

    def send(self, message: Message, value: object) -> None:
        with self._lock:
            self._connection.sendall(pack((message, value)))

    def receive(self) -> Any:
        return pickle.loads(self._reader.read(*LENGTH.unpack(self._reader.read(LENGTH.size))))

    def request(self, message: Message, content: bytes) -> bytes:
        with self._lock:
            self.send(message, bytes(content))
            response = self.receive()
        if isinstance(response, bytes):
            return response
        raise unpack_error(response)

    def make_codec(self, setup: CodecSetup | None) -> PayloadCodec | None:
        if setup is None:
            return None
        return setup.copy() if setup.copy else _WorkersCodec(self, setup.covers_text)


class _WorkersCodec:
    """Calls the codec in the worker, which may have obtained its keys after the import."""

    def __init__(self, worker: WorkerLink, full_coverage: bool) -> None:
        self._worker = worker
        self.full_coverage = full_coverage

    def encode(self, content: bytes) -> bytes:
        return self._worker.request(Message.ENCODE, content)

    def decode(self, content: bytes) -> bytes:
        return self._worker.request(Message.DECODE, content)


def _disconnect(opened: list[Descriptor]) -> None:
    """Prevents writes to the connections and files that the import opened, and new connections.

    The side-effect guard sees neither such writes nor the background threads of libraries. Nothing
    is closed, because a new file could reuse a number that a library still refers to.
    """
    sys.addaudithook(_refuse_network)
    null = os.open(os.devnull, os.O_RDWR)
    for each in opened:
        with suppress(OSError):  # it is closed, or isn't connected
            if each.kind == stat.S_IFREG and not each.is_read_only:
                os.dup2(null, each.number)
            elif each.kind == stat.S_IFSOCK:
                with socket.socket(fileno=os.dup(each.number)) as connection:
                    if connection.getpeername():  # an event loop's own socket pair has no name
                        connection.shutdown(socket.SHUT_RDWR)


def _refuse_network(event: str, _: object) -> None:
    # In a handler, the guard raises a more helpful error.
    if event in _NETWORK_EVENTS and not isinstance(asyncio._get_running_loop(), DurableLoop):
        raise PermissionError("an inspection can't use the network")


def _limit_memory() -> None:
    with suppress(OSError, ValueError):  # /proc is Linux-only, and the hard limit may be lower
        pages = int(Path("/proc/self/statm").read_text().split()[0])
        limit = pages * resource.getpagesize() + INSPECTION_REPLAY_MEMORY_BYTES_MAX
        resource.setrlimit(resource.RLIMIT_AS, (limit, limit))


def _find_running_line(other_threads: set[int]) -> str:
    """Returns the location in user code where a timed-out replay is stuck, or ``""`` if unknown."""
    for thread, top in sys._current_frames().items():
        for frame, _ in walk_stack(top) if thread not in other_threads else ():
            if is_users(frame.f_code.co_filename):
                return describe_line(frame)
    return ""
