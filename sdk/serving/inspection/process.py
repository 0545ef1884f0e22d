"""Replays a journal for inspection, using a separate process with a time limit."""

import asyncio
import os
import sys
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from traceback import walk_stack
from typing import TYPE_CHECKING

import msgspec

from perdure.core import limits
from perdure.core.child_process import describe_exit
from perdure.core.executor import start_thread
from perdure.proto.inspection import InspectionReport
from perdure.proto.inspection_exchange import (
    InspectionRequest,
    NoReport,
    WorkerReply,
    suggest_debugger,
)
from perdure.sdk.serving.inspection.forking import Fork
from perdure.sdk.serving.inspection.reporting import inspect_recording
from perdure.sdk.serving.replay import Recording
from perdure.sdk.source_location import describe_line, find_raising_line, is_users

if TYPE_CHECKING:  # avoids an import cycle
    from perdure.sdk.serving.app import App

# After the time limit, the process has this long to report where the replay is stuck.
_LAST_WORDS_S = 1.0


class ReplayProcess:
    """A forked process that replays an invocation's journal to answer one inspection request.

    Raises:
        OSError: The process can't be started.
    """

    def __init__(self, app: "App", request: InspectionRequest) -> None:
        self._invocation = request.invocation
        self._fork = Fork(partial(_main, app, request), limits.INSPECTION_REPLAY_MEMORY_BYTES_MAX)

    def read_reply(self) -> WorkerReply:
        """Blocks until the process exits, and returns the reply for the server.

        The reply contains either a report or the reason for a failure. The report hasn't been
        passed through the application's payload codec yet.
        """
        try:
            result = self._fork.read_result(limits.INSPECTION_REPLAY_MS / 1000 + _LAST_WORDS_S)
        except TimeoutError:
            return _timed_out(self._invocation, "")
        if isinstance(result, int):
            return _failed(self._invocation, f"its process ended with {describe_exit(result)}")
        try:
            return msgspec.msgpack.decode(result, type=WorkerReply)
        except msgspec.DecodeError:
            return _failed(self._invocation, "its process ended while sending the report")


def _main(app: "App", request: InspectionRequest) -> bytes:
    """The entry point of the forked process. Runs the replay, and returns the serialized reply.

    The replay needs a new thread, because the worker was forked from inside its event loop, and a
    thread can't run two loops at once.
    """
    finished = Future[WorkerReply]()
    start_thread("inspection", lambda: finished.set_result(_replay(app, request)))
    try:
        reply = finished.result(limits.INSPECTION_REPLAY_MS / 1000)
    except TimeoutError:
        reply = _timed_out(request.invocation, _find_running_line())
    return msgspec.msgpack.encode(reply)


def _replay(app: "App", request: InspectionRequest) -> WorkerReply:
    recording = Recording(
        request.service, request.handler, request.protocol_version, request.frames, request.failure
    )
    try:
        # The copy has none of the worker's running steps. The loop is never closed, because the
        # process is about to exit.
        replaying = inspect_recording(app.copy(), recording, request.first, request.limit)
        report = asyncio.SelectorEventLoop().run_until_complete(replaying)
        edits = _describe_edits(report, app.loaded_at_ms, request.started_at_ms)
        report = msgspec.structs.replace(report, warnings=(*report.warnings, *edits))
        content = msgspec.json.encode(report)
    except BaseException as error:  # bulkhead: the replay runs the program's code
        # Omit the message, because it may contain values and refusals aren't encrypted.
        line = find_raising_line(error)
        cause = f"it raised {type(error).__name__}" + (f" at {line}" if line else "")
        return _failed(request.invocation, cause)
    if len(content) > limits.INSPECTION_BYTES_MAX:
        message = (
            f"The report exceeds the limit of {limits.INSPECTION_BYTES_MAX // limits.MIB} MiB."
        )
        return WorkerReply(refusal=NoReport("replay-failed", message, "Request a smaller page."))
    return WorkerReply(report=content)


def _describe_edits(
    report: InspectionReport, loaded_at_ms: int, started_at_ms: int
) -> Iterator[str]:
    """Yields a warning for each source file that changed after the invocation started.

    Only the files in ``report`` are checked. A file is skipped if it was last edited after this
    worker loaded the program, because the replay didn't run that edit.
    """
    locations = [frame for stack in report.stacks for frame in stack.frames]
    locations += [command.location for command in report.commands if command.location]
    for file in sorted({location.file for location in locations}):
        with suppress(OSError):
            if 0 < started_at_ms < os.stat(file).st_mtime_ns // 1_000_000 <= loaded_at_ms:
                yield (
                    f"{file} was modified after this invocation started, so the values may differ "
                    "from the original ones."
                )


def _find_running_line() -> str:
    """Returns the location in user code where a timed-out replay is stuck, or ``""`` if unknown."""
    own = sys._getframe()
    for top in sys._current_frames().values():
        for frame, _ in walk_stack(top) if top is not own else ():
            if is_users(frame.f_code.co_filename):
                return describe_line(frame)
    return ""


def _timed_out(invocation: str, line: str) -> WorkerReply:
    message = f"The replay didn't finish within {limits.INSPECTION_REPLAY_MS / 1000:g} seconds."
    message += f" It was stopped at {line}." if line else ""
    message += " The handler may be in an endless loop, or its journal may be too long."
    return WorkerReply(refusal=NoReport("timed-out", message, suggest_debugger(invocation)))


def _failed(invocation: str, cause: str) -> WorkerReply:
    message = f"The replay failed: {cause}."
    return WorkerReply(refusal=NoReport("replay-failed", message, suggest_debugger(invocation)))
