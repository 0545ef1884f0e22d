"""The process that ``perdure dev`` starts for each version of a program.

The parent process also imports this module, so the engine is imported lazily.
"""

import asyncio
import faulthandler
import os
import sys
import traceback
from collections.abc import Callable, Iterable
from contextlib import aclosing, suppress
from importlib import import_module
from io import TextIOWrapper
from multiprocessing.connection import Connection
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from perdure.core.errors import AddressInUse, DataDirectoryLocked, PerdureError
from perdure.core.processes import hash_seed
from perdure.core.processes.own_server import own_admin_url
from perdure.embed.source_times import SourceTimes, is_installed
from perdure.node.config.logging_setup import start_logging
from perdure.node.config.model import Config

if TYPE_CHECKING:
    from perdure.sdk.serving.app import App

SERVE, STOP, STOPPED = "serve", "stop", "stopped"
SLOW_S = 3.0
_NEEDED = (
    "perdure.embed.check.fetching",
    "perdure.embed.check.interfaces",
    "perdure.embed.engine",
    "perdure.sdk.serving.check.checker",
    "perdure.sdk.serving.program",
    "perdure.sdk.serving.sample_call",
    "perdure.server.administration",
)
_FAILURE_LOG_LINES = "50"
_COMPARE_S = 5.0
# Resuming after any other fault would repeat a step, or continue without its change.
_RESUMED_PAGES = ("PY0001", "PY0002", "PY0003", "PY0004", "PY0007", "PY0008", "PY0010")
# The engine's messages refer to settings. Suggest these shorter flags instead.
_OPTIONS: dict[type[PerdureError], str] = {
    AddressInUse: "--ingress-address ADDRESS, --admin-address ADDRESS",
    DataDirectoryLocked: "--base-dir FOLDER",
}


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """The program to run, and the configuration of its engine."""

    # A file, a module or `module:app`, as accepted by `load_app`.
    program: str
    config: Config
    # The admin URL of the version that is currently running, if any.
    running: str = ""
    # File descriptors of the ingress and admin sockets, which the parent keeps open across reloads.
    ports: tuple[int, ...] = ()


class Loaded(msgspec.Struct, frozen=True, tag="loaded"):
    """Reports that the program has loaded, and lists its source files.

    ``differences`` describes the in-flight invocations that the new code couldn't resume.
    """

    files: tuple[Path, ...]
    # Descriptions of the in-flight invocations that are incompatible with this version.
    differences: tuple[str, ...] = ()


class Started(msgspec.Struct, frozen=True, tag="started"):
    """Reports that the engine has started and the services are accepting calls.

    ``example`` is a shell command that the user can copy to call a handler. It may be empty.
    """

    services: tuple[str, ...]
    ingress_url: str
    admin_url: str
    example: str
    # Where processes on this machine reach the admin API. `admin_url` is the advertised URL.
    local_admin_url: str


class Failed(msgspec.Struct, frozen=True, tag="failed"):
    """Reports that the program failed to load, or that the engine can't run."""

    reason: str
    files: tuple[Path, ...] = ()


class Blocked(msgspec.Struct, frozen=True, tag="blocked"):
    """Reports that ``module`` is taking a long time to import.

    ``place`` is the line being executed, such as ``"shop.py:12 in connect"``.
    """

    place: str
    module: str


Report = Loaded | Started | Failed | Blocked


def main(pipe_number: int, trace_number: int) -> None:
    """Loads and serves one version of the program in the child process.

    Both arguments are file descriptors. If loading is slow, a stack dump is written to
    ``trace_number``. The two processes exchange these messages over ``pipe_number``:

    1. The parent sends ``Options``.
    2. While loading, the child sends each source file's modification time.
    3. The child sends the complete list of times, followed by ``Loaded`` or ``Failed``.
    4. The parent sends ``SERVE`` to start the engine, and later ``STOP``.
    """
    for number in (pipe_number, trace_number):
        os.set_inheritable(number, False)
    if isinstance(sys.stdout, TextIOWrapper):  # show prints immediately, even when redirected
        sys.stdout.reconfigure(line_buffering=True)
    for name in _NEEDED:  # preload while the previous version is still running
        import_module(name)
    from perdure.embed.check.interfaces import find_refusal

    with Connection(pipe_number) as pipe, suppress(EOFError, BrokenPipeError):
        options: Options = pipe.recv()
        start_logging(options.config)
        for number in options.ports:
            os.set_inheritable(number, False)
        read = SourceTimes(pipe.send)
        read.install()
        faulthandler.dump_traceback_later(SLOW_S, file=trace_number)  # even if Python is blocked
        report = _load(options.program)
        faulthandler.cancel_dump_traceback_later()
        if not isinstance(report, Failed) and (refusal := find_refusal(report)):
            report = Failed(refusal, program_files())
        if isinstance(report, Failed):
            pipe.send(read.of(report.files))
            pipe.send(report)
            return
        files, running = program_files(), options.running
        pipe.send(read.of(files))
        differences = asyncio.run(_find_differences(report, running)) if running else ()
        pipe.send(Loaded(files, differences))
        if pipe.recv() == SERVE:
            asyncio.run(_serve_until_closed(report, options, pipe))
            pipe.send(STOPPED)  # the data directory is unlocked before this process exits


def run_here(options: Options, on_report: Callable[[Report], None]) -> None:
    """Serves the program in the current process until Ctrl-C.

    ``on_report`` is told when the program has started or failed.
    """
    start_logging(options.config)
    report = _load(options.program)
    if isinstance(report, Failed):
        on_report(report)
    else:
        asyncio.run(_serve(report, options, on_report, asyncio.Event()))


async def _find_differences(app: "App", admin_url: str) -> tuple[str, ...]:
    """Returns descriptions of the in-flight invocations that the new code couldn't resume.

    The journals come from the previous version, which is still running at ``admin_url``. If the
    check times out or a request fails, the result covers only the journals replayed so far.
    """
    from perdure.embed.check.fetching import IN_FLIGHT, fetch_journals
    from perdure.proto.check import describe
    from perdure.sdk.client.async_client import Client
    from perdure.sdk.errors import TerminalError, Unreachable
    from perdure.sdk.serving.check.checker import Checker

    checker = Checker(app)
    with suppress(TimeoutError, TerminalError, Unreachable):  # the engine will detect any mismatch
        async with (
            asyncio.timeout(_COMPARE_S),
            Client(admin_url, admin_url=admin_url) as client,
            aclosing(fetch_journals(client, IN_FLIGHT)) as journals,
        ):
            async for invocation, recording in journals:
                await checker.add_recording(invocation, recording)
    return tuple(describe(each) for each in checker.findings if each.severity == "error")


def _load(program: str) -> "App | Failed":
    from perdure.sdk.detectors import guard
    from perdure.sdk.runtime import logs
    from perdure.sdk.serving.program import UnusableProgram, describe_failure, load_app

    guard.install()
    os.environ.setdefault(logs.FAILURE_LINES_VARIABLE, _FAILURE_LOG_LINES)
    try:
        return load_app(program)
    except UnusableProgram as error:
        return Failed(str(error), program_files(_files_in(error.__cause__)))
    except BaseException as error:  # bulkhead: any error in the user's program
        failed = _files_in(error)
        if isinstance(error, SyntaxError) and error.filename:
            failed.append(error.filename)
        if isinstance(error, ModuleNotFoundError) and error.name:
            failed += _possible_files(error.name)
        return Failed(describe_failure(error), program_files(failed))


def _files_in(error: BaseException | None) -> list[str]:
    trace = error.__traceback__ if error is not None else None
    return [frame.filename for frame in traceback.extract_tb(trace)]


def _possible_files(module: str) -> Iterable[str]:
    """Yields the paths to watch in case the user creates a missing module."""
    for folder in sys.path:
        place = Path(folder, *module.split("."))
        yield from (f"{place}.py", str(place / "__init__.py"))


async def _serve_until_closed(app: "App", options: Options, pipe: Connection) -> None:
    closed, loop = asyncio.Event(), asyncio.get_running_loop()

    def close() -> None:
        loop.remove_reader(pipe.fileno())  # the unread message would trigger this forever
        closed.set()

    loop.add_reader(pipe.fileno(), close)
    await _serve(app, options, pipe.send, closed)


async def _serve(
    app: "App", options: Options, on_report: Callable[[Report], None], closed: asyncio.Event
) -> None:
    from socket import socket

    from perdure.admin.metrics.listener_statistics import Listener
    from perdure.embed.engine import ConfiguredEngine
    from perdure.sdk.api.resources import close_resources
    from perdure.sdk.runtime.slots import size_default_executor
    from perdure.sdk.serving.sample_call import sample_call

    size_default_executor(asyncio.get_running_loop())
    engine = ConfiguredEngine(options.config, app)
    for name, number in zip((Listener.INGRESS, Listener.ADMIN), options.ports, strict=False):
        engine._shared[name] = socket(fileno=number)
    try:
        await engine.start()
        if hash_seed.supplied() is not None:
            await engine.store_hash_seed()
    except PerdureError as error:
        option = _OPTIONS.get(type(error))
        on_report(Failed(f"{error}. With `perdure dev`: {option}" if option else str(error)))
        return
    app._on_serve()
    _warn_of_unserved(app)
    example = sample_call(app.services.values(), engine.ingress_url)
    names = tuple(sorted(app.services))
    on_report(Started(names, engine.ingress_url, engine.admin_url, example, own_admin_url()))
    await _resume_faults(engine.admin_url)
    waiting = [asyncio.create_task(closed.wait()), asyncio.create_task(engine.wait_failed())]
    try:
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        if engine.failure is not None:
            on_report(Failed(f"the engine has failed: {engine.failure}"))
    finally:
        for task in waiting:
            task.cancel()
        await engine.stop()
        await close_resources()


async def _resume_faults(admin_url: str) -> None:
    """Resumes the invocations that a fault has paused, because the new code may have fixed it."""
    from perdure.sdk.client.async_client import Client
    from perdure.sdk.errors import TerminalError, Unreachable

    with suppress(TimeoutError, TerminalError, Unreachable):  # they can still be resumed by hand
        async with asyncio.timeout(_COMPARE_S), Client(admin_url, admin_url=admin_url) as client:
            for page in _RESUMED_PAGES:
                for invocation in await client.list(status="paused", error=f"[{page}]"):
                    await invocation.resume()


def _warn_of_unserved(app: "App") -> None:
    from perdure.sdk.mistakes import add_filter_hint, is_ignored
    from perdure.sdk.serving.unserved import describe_empty_services, describe_unserved_classes

    problems = describe_empty_services(app)
    if module := sys.modules.get(app._origin.module):
        problems += describe_unserved_classes(module)
    for problem in problems:
        if not is_ignored("unserved-code", problem):
            sys.stderr.write(f"Warning: {add_filter_hint('unserved-code', problem)}.\n")


def program_files(failed: Iterable[str] = ()) -> tuple[Path, ...]:
    """Returns the source files to watch for changes.

    The result covers every imported module, except for perdure, the standard library and installed
    packages. Pass the files that couldn't be imported as ``failed`` to watch them too.
    """
    loaded = [
        getattr(module, "__file__", None)
        for name, module in [*sys.modules.items()]
        if name.partition(".")[0] != "perdure"
    ]
    named = {Path(name) for name in (*loaded, *failed) if name and not name.startswith("<")}
    # On Debian, some standard library modules are symlinks to user-editable files.
    files = {file.resolve() for file in named if not is_installed(file)}
    return tuple(sorted(file for file in files if not is_installed(file)))
