"""Runs each inspection in a new interpreter, which shares no memory or connection with the worker.

The worker is never forked: libraries such as OpenBLAS can deadlock it in their fork handlers.
"""

import asyncio
import pickle
import socket
import sys
from contextlib import suppress
from functools import partial
from subprocess import DEVNULL
from typing import Any

from perdure.core import limits
from perdure.core.executor import start_thread
from perdure.core.processes.child_process import describe_exit, start_child
from perdure.core.processes.release import take_release
from perdure.proto.inspection_exchange import STILL_LOADING, InspectionRequest, WorkerReply
from perdure.sdk.api.handlers import Handler
from perdure.sdk.serialization.aes_gcm import AesGcmCodec
from perdure.sdk.serving.base_app import BaseApp
from perdure.sdk.serving.inspection.description import (
    CannotLoad,
    describe_program,
    marshal_code,
    name_handler,
)
from perdure.sdk.serving.inspection.messages import LENGTH, CodecSetup, Message, Replay, pack
from perdure.sdk.serving.inspection.replies import failed, timed_out
from perdure.sdk.steps.process_errors import pack_error

_MAIN = "from perdure.sdk.serving.inspection.{} import main; main()"
# After the time limit, the process has this long to report where the replay is stuck.
_LAST_WORDS_S = 1.0
# How long a process with a slow import waits for the user to try again.
_SPARE_S = 300


class ReplayProcesses:
    """Starts and stops the processes of a worker's inspections.

    If an import outlasts its request, the process is retained as the *spare* for the next request.
    Otherwise, a program that loads slowly could never be inspected.
    """

    def __init__(self, app: BaseApp) -> None:
        self._app = app
        self._spare: tuple[_Process, asyncio.TimerHandle] | None = None

    async def replay(self, handler: Handler[..., Any], request: InspectionRequest) -> WorkerReply:
        """Returns the reply for the server. Its report hasn't passed through the codec yet.

        Raises:
            CannotLoad: A new process can't load the handler.
            OSError: The process can't be started.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + limits.INSPECTION_REPLAY_MS / 1000
        process = self._take_spare(handler) or _Process(self._app, handler)
        try:
            await asyncio.wait([process.loading], timeout=limits.INSPECTION_IMPORT_MS / 1000)
            if process.loading.done():
                return await process.replay(request, deadline - loop.time())
            self.close()
            self._spare = process, loop.call_later(_SPARE_S, self.close)
            return WorkerReply(refusal=STILL_LOADING)
        finally:
            if self._spare is None or self._spare[0] is not process:
                process.kill()

    def close(self) -> None:
        """Kills the spare process, if there is one."""
        self._take_spare(None)

    def _take_spare(self, handler: Handler[..., Any] | None) -> "_Process | None":
        """Returns the spare process if it was started for ``handler``, and otherwise kills it."""
        if self._spare is not None:
            (process, expiry), self._spare = self._spare, None
            expiry.cancel()
            if process.handler is handler:
                return process
            process.kill()
        return None


class ProcessDied(Exception):
    """A process has exited instead of responding."""


class ReplayProcess:
    """The worker's handle on a process that runs ``module``, which first receives ``setup``.

    With ``is_new_code``, the process gets the interpreter and environment that a reload would use.
    Otherwise, it stays on this worker's release, and also gets the variables that the program has
    added, for example from a ``.env`` file.
    """

    def __init__(
        self, app: BaseApp, module: str, setup: object, *, is_new_code: bool = False
    ) -> None:
        self._app = app
        program = pack(setup)
        flags = ["-P", *["-O"] * sys.flags.optimize]
        python, environment = sys.executable, {**(app._origin.environment or {})}
        directory = ""
        if is_new_code:
            release = take_release().follow_again()
            python, directory = release.resolve(release.python), release.directory
            environment |= release.to_environment()
        self._socket, theirs = socket.socketpair()
        try:
            with theirs:
                self._child = start_child(
                    [python, *flags, "-c", _MAIN.format(module), str(theirs.fileno())],
                    pass_fds=[theirs.fileno()],
                    stdout=DEVNULL,
                    stderr=DEVNULL,
                    env=environment,
                    inherits_env=not is_new_code,
                    directory=directory,
                )
        except OSError:
            self._socket.close()
            raise
        self._writer: asyncio.StreamWriter | None = None
        start_thread("inspection-reaper", self._reap)
        self.loading = asyncio.create_task(self._load(program))

    async def request(self, work: object) -> Any:
        """Returns the result of some work, and runs the codec for the process in the meantime.

        Raises:
            ProcessDied: There is no result.
        """
        message, value = await self._exchange(pack(work))
        while message in (Message.ENCODE, Message.DECODE):
            message, value = await self._exchange(pack(self._call_codec(message, value)))
        if message is None:
            raise ProcessDied(value)
        return value

    def kill(self) -> None:
        self._child.kill()
        self.loading.cancel()
        self._socket.close()
        if self._writer is not None:
            self._writer.transport.abort()

    def _reap(self) -> None:
        self._child.join()  # in a thread, because the event loop may close first

    async def _load(self, program: bytes) -> str | None:
        """Waits until the program has loaded. Returns None, or the reason for a failure."""
        self._reader, self._writer = await asyncio.open_unix_connection(sock=self._socket.dup())
        problem: str | None = (await self._exchange(program))[1]
        return problem

    async def _exchange(self, content: bytes) -> tuple[Message | None, Any]:
        """Sends a message and returns the next one, or None and a reason if the process died."""
        assert self._writer is not None
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            if not self._writer.is_closing():
                self._writer.write(content)
            [length] = LENGTH.unpack(await self._reader.readexactly(LENGTH.size))
            message: tuple[Message, Any] = pickle.loads(await self._reader.readexactly(length))
            return message
        return None, f"its process ended with {describe_exit(await self._child.wait())}"

    def _call_codec(self, message: Message, content: bytes) -> object:
        codec = self._app.payloads.codec
        assert codec is not None
        function = codec.encode if message is Message.ENCODE else codec.decode
        try:
            return bytes(self._app.context.copy().run(function, content))
        except Exception as error:  # bulkhead: the replay raises it
            return pack_error(error)


class _Process(ReplayProcess):
    """The process of one inspection."""

    def __init__(self, app: BaseApp, handler: Handler[..., Any]) -> None:
        super().__init__(app, "child", (describe_program(app), name_handler(handler)))
        self.handler = handler

    async def replay(self, request: InspectionRequest, seconds: float) -> WorkerReply:
        if (problem := self.loading.result()) is not None:
            raise CannotLoad(problem)
        replay = Replay(request, seconds, describe_codec(self._app), marshal_code(self.handler))
        try:
            async with asyncio.timeout(seconds + _LAST_WORDS_S):
                reply: WorkerReply = await self.request(replay)
        except ProcessDied as error:
            return failed(request.invocation, str(error))
        except TimeoutError:
            return timed_out(request.invocation, "")
        return reply


def describe_codec(app: BaseApp) -> CodecSetup | None:
    if (codec := app.payloads.codec) is None:
        return None
    return CodecSetup(app.payloads.covers_text, _describe_built_in(codec))


def _describe_built_in(codec: object) -> partial[AesGcmCodec] | None:
    """Returns a picklable constructor for the built-in codec, or None for any other.

    That codec has no state but its keys, so a copy saves a round trip for every payload.
    """
    if type(codec) is not AesGcmCodec or codec._previous is not None:
        return None
    return partial(
        AesGcmCodec, codec._keys, accept_plaintext=codec._accepts_plaintext, encrypt=codec._encrypts
    )
