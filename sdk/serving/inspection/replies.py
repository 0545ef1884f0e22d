"""Turns an inspection request into a reply: either a report or the reason for a failure."""

import asyncio
import os
from collections.abc import Iterable, Iterator
from concurrent.futures import Future
from contextlib import closing, suppress

import msgspec

from perdure.core import limits
from perdure.core.executor import start_thread
from perdure.proto.inspection import InspectionReport
from perdure.proto.inspection_exchange import (
    InspectionRequest,
    NoReport,
    WorkerReply,
    suggest_debugger,
)
from perdure.sdk.serving.base_app import BaseApp
from perdure.sdk.serving.inspection.reporting import inspect_recording
from perdure.sdk.serving.replay import Recording
from perdure.sdk.source_location import find_raising_line


def start_replay(
    app: BaseApp, request: InspectionRequest, warnings: Iterable[str] = ()
) -> Future[WorkerReply]:
    """Replays a journal in a new thread, which has no time limit.

    ``warnings`` is read after the replay, and added to the report.
    """
    finished = Future[WorkerReply]()
    start_thread("inspection", lambda: finished.set_result(_replay(app, request, warnings)))
    return finished


def timed_out(invocation: str, line: str) -> WorkerReply:
    message = f"The replay didn't finish within {limits.INSPECTION_REPLAY_MS / 1000:g} seconds."
    message += f" It was stopped at {line}." if line else ""
    message += " The handler may be in an endless loop, or its journal may be too long."
    return WorkerReply(refusal=NoReport("timed-out", message, suggest_debugger(invocation)))


def failed(invocation: str, cause: str) -> WorkerReply:
    message = f"The replay failed: {cause}."
    return WorkerReply(refusal=NoReport("replay-failed", message, suggest_debugger(invocation)))


def name_failure(error: BaseException) -> str:
    """Returns an exception's class and line, but not its message: refusals aren't encrypted."""
    line = find_raising_line(error)
    return type(error).__name__ + (f" at {line}" if line else "")


def _replay(app: BaseApp, request: InspectionRequest, warnings: Iterable[str]) -> WorkerReply:
    recording = Recording(
        request.service, request.handler, request.protocol_version, request.frames, request.failure
    )
    try:
        with closing(asyncio.SelectorEventLoop()) as loop:
            replaying = inspect_recording(
                app, recording, request.first, request.limit, is_whole=request.is_whole
            )
            report = loop.run_until_complete(replaying)
        edits = _describe_edits(report, app.loaded_at_ms, request.started_at_ms)
        report = msgspec.structs.replace(report, warnings=(*report.warnings, *edits, *warnings))
        content = msgspec.json.encode(report)
    except BaseException as error:  # bulkhead: the replay runs the program's code
        return failed(request.invocation, f"it raised {name_failure(error)}")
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
