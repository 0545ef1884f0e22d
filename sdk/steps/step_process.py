"""Runs each attempt of a ``process=True`` step in its own process.

The worker stops these processes with OS signals. The worker itself is never forked, because it has
threads and open connections. On Linux, new processes come from a fork server (see the
``step_forks`` module). On other systems, each process starts a new interpreter.
"""

import asyncio
import inspect
import pickle
import signal
import socket
import sys
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from perdure.core.limits import STEP_PROCESS_EXIT_MS, STEP_PROCESSES_MAX
from perdure.core.processes.child_process import Child, start_child
from perdure.sdk.errors import PauseForPeople
from perdure.sdk.mistakes import find_ignored
from perdure.sdk.runtime import shutdown
from perdure.sdk.runtime.propagation import add_context
from perdure.sdk.steps import django_tests
from perdure.sdk.steps.changed_arguments import ProcessArguments
from perdure.sdk.steps.django_connections import is_django_set_up
from perdure.sdk.steps.process_context import read_context
from perdure.sdk.steps.process_errors import make_exit_error, unpack_error
from perdure.sdk.steps.process_functions import locate, split_call
from perdure.sdk.steps.process_logs import handle_record, read_settings
from perdure.sdk.steps.step_attempt import StepAttempt
from perdure.sdk.steps.step_child import CANCEL, LENGTH, MAIN_ALIAS, Job, Reply
from perdure.sdk.steps.step_forks import Fork, fork

if TYPE_CHECKING:
    from perdure.sdk.steps.step_call import Declaration

_RunAsync = Callable[[Coroutine[Any, Any, Any]], Coroutine[Any, Any, Any]]
_MAIN = "from perdure.sdk.steps.step_child import main; main()"
_CAN_FORK = sys.platform == "linux"  # the system libraries of macOS don't survive a fork
_LAST_RECORDS_S = 1.0  # how long to wait for a cancelled step's remaining log records
_real_process_blocks = list[None]()  # one item for each open ``real_processes`` block
_slots = WeakKeyDictionary[asyncio.AbstractEventLoop, asyncio.Semaphore]()


@contextmanager
def real_processes() -> Iterator[None]:
    """Runs ``process=True`` steps in real processes, so that you can test crashes and timeouts.

        with real_processes():
            run = durable.run(convert, "crashes-the-parser.pdf")

    Otherwise, tests run these steps in threads. A real process imports your code again, so it
    doesn't see the test's mocks and stubs. In a Django test, it gets the test's settings, but no
    database. Its email, tasks, caches and storages stay in its own memory.
    """
    _real_process_blocks.append(None)
    try:
        yield
    finally:
        _real_process_blocks.pop()


async def run_in_process(
    attempt: StepAttempt, step: "Declaration", call: partial[Any], run_async: _RunAsync
) -> Any:
    """Runs one attempt of a step in a new process, and returns the step's result.

    This waits for the process to exit. A process that lingers after the step has ended is killed.
    Tests use the current process instead, unless they are in ``real_processes`` (see
    ``_run_in_test``).
    """
    function = step.function  # `call.func` may be a copy
    is_django_test = django_tests.is_django_test()
    prefers_thread = is_django_test or not attempt.handler_attempt.steps.hooks.starts_processes
    if prefers_thread and not _real_process_blocks:
        return await _run_in_test(attempt, function, split_call(call), run_async)
    test_settings = django_tests.pack_overrides() if is_django_test else None
    slots = _slots.setdefault(asyncio.get_running_loop(), asyncio.Semaphore(STEP_PROCESSES_MAX))
    async with slots:
        job = _make_job(attempt, function, split_call(call))
        job = job._replace(test_settings=test_settings)
        return await attempt.supervise(_run(attempt, job, step.options.process == "fork"))


async def _run_in_test(
    attempt: StepAttempt, function: Callable[..., Any], call: partial[Any], run_async: _RunAsync
) -> Any:
    """Runs a ``process=True`` step in the current process during a test.

    This lets the step see the test's databases, settings and mocks. The arguments and result are
    still pickled, so that the test catches pickling errors.
    """
    args, kwargs = pickle.loads(_make_job(attempt, function, call).arguments)
    unbound = split_call(function).func  # `call` already includes the bound arguments
    arguments = ProcessArguments(args, kwargs)
    value = await attempt.run_in_thread(partial(unbound, *args, **kwargs))
    if inspect.iscoroutine(value):
        value = await attempt.run_in_task(run_async(value))
    attempt.changed_positions = arguments.find_changed(value)
    try:
        return pickle.loads(pickle.dumps(value))
    except Exception as error:  # bulkhead: pickling runs the program's code
        raise PauseForPeople(
            f"step {attempt.name} has run, but its result can't be pickled: {error}"
        ) from None


def _make_job(attempt: StepAttempt, function: Callable[..., Any], call: partial[Any]) -> Job:
    location = locate(function, attempt.name)
    try:
        arguments = pickle.dumps((call.args, call.keywords))
    except Exception as error:  # bulkhead: pickling runs the program's code
        raise PauseForPeople(
            f"step {attempt.name} has process=True, but its arguments can't be pickled: {error}. "
            "Pass plain values, then resume the invocation"
        ) from None
    sys.modules.setdefault(MAIN_ALIAS, sys.modules["__main__"])
    module = sys.modules.get(location.module)
    return Job(
        sys.path,
        sys.argv,
        [each for each in sys.meta_path if getattr(each, "is_inherited_by_steps", False)],
        is_django_set_up(),
        location.module,
        getattr(module, "__package__", None),
        getattr(module, "__file__", None),
        location.name,
        arguments,
        attempt.describe(),
        add_context({}),
        location.index_in_module,
        read_settings(),
        read_context(),
        ignored_warnings=find_ignored(),
    )


async def _run(attempt: StepAttempt, job: Job, is_preloaded: bool) -> Any:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        if not _CAN_FORK:
            command = [sys.executable, "-P", "-c", _MAIN, str(theirs.fileno()), attempt.name]
            child = start_child(command, pass_fds=[theirs.fileno()])
            theirs.close()
            return await _manage(child, ours, attempt, job)
        program = job._replace(arguments=b"", step_context=None) if is_preloaded else None
        async with fork(theirs, program) as process:
            theirs.close()
            return await _manage(process, ours, attempt, job)


async def _manage(
    child: Child | Fork, connection: socket.socket, attempt: StepAttempt, job: Job
) -> Any:
    attempt.may_have_succeeded = True
    exited = asyncio.create_task(child.wait())
    signalled = asyncio.Event()
    outcome = asyncio.create_task(_converse(connection, attempt, job, signalled))
    stop = partial(_ask_to_stop, child, connection)
    relay = asyncio.create_task(_relay_signal(signalled, shutdown.signal_count, stop))
    try:
        await _wait_for_both(stop, exited, outcome, attempt.stop_grace_s)
    finally:
        child.kill()
        outcome.cancel()
        relay.cancel()
        await asyncio.wait([exited, outcome, relay])
    if outcome.cancelled() or (last := outcome.result()) is None:
        raise make_exit_error(exited.result())
    reply, value = last
    if reply is Reply.RETURNED:
        return value
    attempt.may_have_succeeded = False
    raise unpack_error(value)


def _ask_to_stop(child: Child | Fork, connection: socket.socket) -> None:
    with suppress(OSError):  # the process has gone, or has yet to read its job
        connection.send(CANCEL, socket.MSG_DONTWAIT)
    child.signal_group(signal.SIGTERM)


async def _relay_signal(
    signalled: asyncio.Event, earlier_signals: int, stop: Callable[[], None]
) -> None:
    """Calls ``stop`` if a step's process receives a stop signal but the worker doesn't.

    If both receive one, the worker is shutting down, and the step may use the grace period to
    finish.
    """
    await signalled.wait()
    if not await shutdown.wait_for_signal(earlier_signals, shutdown.SIGNAL_WAIT_MS):
        stop()


async def _wait_for_both(
    stop: Callable[[], None],
    exited: "asyncio.Task[int | None]",
    outcome: "asyncio.Task[Any]",
    grace_s: float,
) -> None:
    try:
        await asyncio.wait([exited, outcome], return_when=asyncio.FIRST_COMPLETED)
        # A leftover thread can delay the exit, and a detached descendant can keep the socket open.
        await asyncio.wait([exited, outcome], timeout=STEP_PROCESS_EXIT_MS / 1000)
    except asyncio.CancelledError:
        stop()
        await asyncio.wait([exited], timeout=grace_s)
        if exited.done():
            await asyncio.wait([outcome], timeout=_LAST_RECORDS_S)
        raise


async def _converse(
    connection: socket.socket, attempt: StepAttempt, job: Job, signalled: asyncio.Event
) -> tuple[Reply, Any] | None:
    """Sends ``job`` to the child process, and handles the replies until the step ends.

    Returns the final ``(Reply, value)`` pair, which holds the result or exception. Returns None if
    the process died without a final reply.
    """
    reader, writer = await asyncio.open_unix_connection(sock=connection.dup())
    is_settled = False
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
                elif reply is Reply.LOGGED:
                    handle_record(value)
                elif reply is Reply.SIGNALLED:
                    signalled.set()
                elif reply is Reply.CHANGED:
                    attempt.changed_positions = value
                elif reply is Reply.KEY_READ:
                    attempt.on_key_read()
                elif reply is Reply.SETTLED:
                    attempt.on_settled(value)
                    is_settled = True
                else:
                    if reply is Reply.RETURNED and attempt.stop_error is None:
                        attempt.hold_result(value)
                    elif is_settled:
                        attempt.hold_result(None, unpack_error(value))
                    return reply, value
        return None
    finally:
        writer.transport.abort()
