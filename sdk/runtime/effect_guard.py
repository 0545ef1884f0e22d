"""Stops a handler that connects, starts a process or changes a file between steps.

An audit hook would slow down the whole process, and wouldn't see a connection that is already open.
Datagrams are allowed, because they usually carry metrics. The handler's own threads count as well.
"""

import builtins
import io
import os
import socket
import subprocess
import sys
from asyncio import _get_running_loop
from collections.abc import Callable
from contextlib import suppress
from functools import partial, wraps
from importlib import import_module
from types import FrameType
from typing import TYPE_CHECKING, Any

from perdure.sdk.errors import AttemptOver, OutsideStep, SideEffect
from perdure.sdk.runtime.call_origins import is_own_call, is_quiet, package_of
from perdure.sdk.runtime.default_values import defaults_of
from perdure.sdk.runtime.delegations import find_own_delegation, run_delegated, stop_from_thread
from perdure.sdk.runtime.loop import DurableLoop
from perdure.sdk.runtime.stand_ins import replace_function
from perdure.sdk.runtime.stops import stop, stop_now

if TYPE_CHECKING:
    from perdure.sdk.runtime.handler_attempt import HandlerAttempt

FILE_MODULES = (
    *("bz2", "codecs", "concurrent", "configparser", "dbm", "fileinput", "genericpath", "glob"),
    *("gzip", "io", "lzma", "multiprocessing", "os", "pathlib", "posixpath", "shelve", "shutil"),
    *("tarfile", "tempfile", "threading", "xml", "zipfile"),
)
"""The standard library's modules that access files or start threads on behalf of their caller."""
MOVE_TO_A_STEP = "A replay would repeat this side effect, so move it into a function with @step"
_WRITING_MODES = frozenset("wax+")
_REMOVALS = {"removes": ("remove", "rmdir", "unlink"), "renames": ("rename", "replace")}


def guard_effects() -> None:
    """Intercepts connections, processes and writes. Call this only once."""
    for name in ("connect", "connect_ex"):
        _guard_method(socket.socket, name, _check_connection)
    for name in ("send", "sendall"):
        _guard_method(socket.socket, name, _check_send)
    with suppress(ImportError):  # Python can be built without it
        _guard_method(import_module("ssl").SSLSocket, "send", _check_send)
    _guard_method(subprocess.Popen, "__init__", lambda _: check_effect("starts a process"))
    replace_function(os, "system", _run_command)
    for verb, names in _REMOVALS.items():
        for name in names:
            replace_function(os, name, partial(_remove_file, verb))
    vars(builtins)["open"] = replace_function(io, "open", _open_file)
    with suppress(ImportError):  # ``sqlite3`` is slow to import, and takes the function from here
        connect = replace_function(import_module("_sqlite3"), "connect", _open_database)
        for module in filter(None, map(sys.modules.get, ("sqlite3", "sqlite3.dbapi2"))):
            if vars(module).get("connect") is connect.original:
                vars(module)["connect"] = connect


def check_effect(effect: str) -> None:
    """Stops the running handler, unless the side effect is for logging, tracing or an import."""
    attempt = _find_attempt()
    # An inspection has a guard of its own, which blocks every side effect.
    if attempt is not None and attempt.observer is None and not is_quiet(sys._getframe(1)):
        stop(attempt, SideEffect(f"{attempt.loop.find_caller()} {effect}. {MOVE_TO_A_STEP}"))
    elif (delegation := find_own_delegation()) and not is_quiet(sys._getframe(1)):
        stop_from_thread(delegation, f"{effect}. {MOVE_TO_A_STEP}")


def _works_for_handler() -> bool:
    return isinstance(_get_running_loop(), DurableLoop) or find_own_delegation() is not None


def _is_own_effect(caller: FrameType | None) -> bool:
    """Like ``is_own_call``, but includes a job such as ``shutil.copy``, which has no such frame."""
    if caller is None or caller.f_code is run_delegated.__code__:
        return find_own_delegation() is not None
    return is_own_call(caller)


def _find_attempt() -> "HandlerAttempt | None":
    loop = _get_running_loop()
    return loop.attempt if isinstance(loop, DurableLoop) else None


def _guard_method(kind: type[Any], name: str, check: Callable[[Any], None]) -> None:
    original: Callable[..., Any] = getattr(kind, name)

    @wraps(original)
    def call(instance: Any, /, *args: Any, **kwargs: Any) -> Any:
        if _works_for_handler():
            check(instance)
        return original(instance, *args, **kwargs)

    setattr(kind, name, call)


def _check_connection(connection: socket.socket) -> None:
    if connection.type == socket.SOCK_STREAM:
        try:
            check_effect("opens a connection")
        except (AttemptOver, OutsideStep):
            connection.close()  # libraries close it only after an ``OSError``
            raise


def _check_send(connection: socket.socket) -> None:
    """Allows the first use of an open connection, and stops a replay that would repeat it.

    Refusing the first would lose the commit or the goodbye with which a ``with`` block ends.
    """
    # Event loops wake each other through a pair of sockets, and never block on them.
    if not connection.getblocking() or connection.type != socket.SOCK_STREAM:
        return
    if (attempt := _find_attempt()) is None:  # another thread can't add a note
        check_effect("uses an open connection")
        return
    if attempt.is_over or is_quiet(sys._getframe(1)):
        return
    journal, notes = attempt.journal, defaults_of(attempt)
    source = f"send {journal.last_command}"
    fault = SideEffect(
        f"{attempt.loop.find_caller()} uses an open connection, and may already have done so in an "
        "earlier attempt. Move this into a function with @step, and skip it for invocations that "
        'are past this point with `if perdure.changed("...")`'
    )
    # A failed attempt may have got this far without recording anything.
    may_be_retry = attempt.start.retries > 0 and not journal.is_turn_new and not journal.peek()
    if notes.read_note(source) or may_be_retry:
        stop_now(attempt, fault)
    if journal.peek() is not None or not attempt.runs_steps:
        stop(attempt, fault)
    else:
        notes.add_note(source, "true")


def _run_command(original: Callable[..., Any], _: object, /, *args: Any, **kwargs: Any) -> Any:
    check_effect("starts a process")
    return original(*args, **kwargs)


def _open_file(
    original: Callable[..., Any], frame: FrameType | None, /, *args: Any, **kwargs: Any
) -> Any:
    if _works_for_handler():
        given = dict(zip(("file", "mode"), args, strict=False)) | kwargs
        path, mode = given.get("file"), str(given.get("mode", "r"))
        if isinstance(path, str | bytes | os.PathLike) and not _WRITING_MODES.isdisjoint(mode):
            while frame is not None and package_of(frame) in FILE_MODULES:
                frame = frame.f_back
            if _is_own_effect(frame) and not os.fsdecode(path).startswith("/dev/"):
                check_effect(f"opens {os.fsdecode(path)}")
    return original(*args, **kwargs)


def _remove_file(
    verb: str, original: Callable[..., Any], frame: FrameType | None, /, *args: Any, **kwargs: Any
) -> Any:
    if _works_for_handler():
        # ``tempfile`` removes only what the same attempt has created.
        while frame and (package := package_of(frame)) in FILE_MODULES and package != "tempfile":
            frame = frame.f_back
        if _is_own_effect(frame):
            path = args[0] if args else kwargs.get("path", kwargs.get("src"))
            _check_removal(f"{verb} {path}", path, kwargs.get("dir_fd", kwargs.get("src_dir_fd")))
    return original(*args, **kwargs)


def _check_removal(effect: str, path: Any, folder: int | None) -> None:
    """Stops even a replay if the file exists, because the first run can't have seen that one.

    The exception is an old journal that has passed another side effect, which may have created it.
    """
    attempt = _find_attempt()
    if attempt is not None and attempt.journal.peek() and attempt.passed_fault is None:
        with suppress(OSError):
            os.lstat(path, dir_fd=folder)
            if attempt.observer is None:
                text = (
                    f"{attempt.loop.find_caller()} {effect}, which has been created since the line "
                    "first ran. Move this into a function with @step, and skip it for invocations "
                    'that are past this point with `if perdure.changed("...")`'
                )
                stop_now(attempt, SideEffect(text))
    check_effect(effect)


def _open_database(original: Callable[..., Any], _: object, /, *args: Any, **kwargs: Any) -> Any:
    name = str(args[0] if args else kwargs.get("database"))
    if not any(each in name for each in (":memory:", "mode=memory", "mode=ro")):
        check_effect("opens a database")
    return original(*args, **kwargs)
