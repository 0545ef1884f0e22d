"""Runs an attempt of a ``process=True`` step in a new process, and stops it with signals.

The process is spawned rather than forked, because a worker has threads and open connections.
"""

import asyncio
import os
import pickle
import signal
import socket
import sys
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from perdure.core.child_process import Child, describe_exit, start_child
from perdure.core.escaping import QuotedTraceback
from perdure.core.limits import STEP_PROCESS_EXIT_MS, STEP_PROCESSES_MAX
from perdure.sdk.api.propagation import add_context
from perdure.sdk.api.step_attempt import StepAttempt
from perdure.sdk.api.step_child import LENGTH, MAIN_ALIAS, Job, Reply
from perdure.sdk.errors import PauseForPeople

_MAIN = "from perdure.sdk.api.step_child import main; main()"
_slots = WeakKeyDictionary[asyncio.AbstractEventLoop, asyncio.Semaphore]()


class ProcessTraceback(QuotedTraceback):
    """The cause of an exception from a step's process. Its message is the original traceback."""


async def run_in_process(attempt: StepAttempt, call: partial[Any]) -> Any:
    """Returns the result of the call, once its process and all its descendants have ended."""
    slots = _slots.setdefault(asyncio.get_running_loop(), asyncio.Semaphore(STEP_PROCESSES_MAX))
    async with slots:
        return await attempt.supervise(_run(attempt, _make_job(attempt, call)))


def _make_job(attempt: StepAttempt, call: partial[Any]) -> Job:
    try:
        arguments = pickle.dumps((call.args, call.keywords))
    except Exception as error:  # bulkhead: pickling runs the program's code
        raise PauseForPeople(
            f"step {attempt.name} has process=True, but its arguments can't be pickled: {error}. "
            "Pass plain values, then resume the invocation"
        ) from None
    sys.modules.setdefault(MAIN_ALIAS, sys.modules["__main__"])
    module = sys.modules.get(call.func.__module__)
    return Job(
        sys.path,
        sys.argv,
        [each for each in sys.meta_path if getattr(each, "is_inherited_by_steps", False)],
        _is_django_set_up(),
        call.func.__module__,
        getattr(module, "__package__", None),
        getattr(module, "__file__", None),
        call.func.__name__,
        arguments,
        attempt.describe(),
        add_context({}),
    )


def _is_django_set_up() -> bool:
    registry = getattr(sys.modules.get("django.apps"), "apps", None)
    return registry is not None and registry.ready and "DJANGO_SETTINGS_MODULE" in os.environ


async def _run(attempt: StepAttempt, job: Job) -> Any:
    ours, theirs = socket.socketpair()
    with ours:
        with theirs:
            command = [sys.executable, "-P", "-c", _MAIN, str(theirs.fileno()), attempt.name]
            child = start_child(command, pass_fds=[theirs.fileno()])
        exited = asyncio.create_task(child.wait())
        outcome = asyncio.create_task(_converse(ours, attempt, job))
        try:
            await _wait_for_both(child, exited, outcome, attempt.stop_grace_s)
        finally:
            child.kill()
            outcome.cancel()
            await asyncio.wait([exited, outcome])
    if outcome.cancelled() or (found := outcome.result()) is None:
        raise ChildProcessError(f"the step's process ended with {describe_exit(exited.result())}")
    reply, value = found
    if reply is Reply.RETURNED:
        return value
    error, text, origin = value
    cause = ProcessTraceback(f"\n{text}")
    cause.origin = origin
    raise error from cause


async def _wait_for_both(
    child: Child, exited: "asyncio.Task[int]", outcome: "asyncio.Task[Any]", grace_s: float
) -> None:
    try:
        await asyncio.wait([exited, outcome], return_when=asyncio.FIRST_COMPLETED)
        # A leftover thread can delay the exit, and a detached descendant the end of the socket.
        await asyncio.wait([exited, outcome], timeout=STEP_PROCESS_EXIT_MS / 1000)
    except asyncio.CancelledError:
        child.signal_group(signal.SIGTERM)
        await asyncio.wait([exited], timeout=grace_s)
        raise


async def _converse(
    connection: socket.socket, attempt: StepAttempt, job: Job
) -> tuple[Reply, Any] | None:
    """Sends the job and returns the last reply, or None if the process died without one."""
    reader, writer = await asyncio.open_unix_connection(sock=connection.dup())
    try:
        content = pickle.dumps(job)
        writer.writelines([LENGTH.pack(len(content)), content])
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                [length] = LENGTH.unpack(await reader.readexactly(LENGTH.size))
                reply, value = pickle.loads(await reader.readexactly(length))
                if reply is Reply.STARTED:
                    attempt.start_clock()
                elif reply is Reply.PROGRESS:
                    attempt._on_progress(value)
                else:
                    return reply, value
        return None
    finally:
        writer.transport.abort()
