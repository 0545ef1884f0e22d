"""Instrumentation that runs inside the server and the worker.

A ``.pth`` file calls ``install`` when the interpreter starts. Counting starts on a signal, because
tracing the imports would make the start several times slower. The counters live in a
memory-mapped file, so that the test can read them without running code in the process.

Import only native modules and those that perdure needs anyway: anything else would be counted as
one of its imports.
"""

import os
import signal
import sys
from importlib.machinery import (
    EXTENSION_SUFFIXES,
    SOURCE_SUFFIXES,
    ExtensionFileLoader,
    FileFinder,
    SourceFileLoader,
)

# The 64-bit slots of the shared file. The test writes the last one, and reads the others.
INSTRUCTIONS, SYNCS, LOG_BYTES, IS_SAMPLING = range(4)
COUNTERS_BYTES = 4 * 8
# Timers up to this length are part of a request. Longer ones are background work.
SHORT_TIMER_SECONDS = 0.002
# Real-time signals, which perdure doesn't use.
START_SIGNAL, MODULES_SIGNAL, TABLES_SIGNAL = 40, 41, 42

_counters = memoryview(b"")
_stores = []
_GLOBALS = globals()


def install(library_folders: list[str], packages: list[str]) -> None:
    """Makes only ``packages`` importable from ``library_folders``, and waits for signals."""

    class RestrictedFinder(FileFinder):
        def find_spec(self, name, target=None):
            return super().find_spec(name, target) if name in packages else None

    loaders = (ExtensionFileLoader, EXTENSION_SUFFIXES), (SourceFileLoader, SOURCE_SUFFIXES)
    for folder in library_folders:
        sys.path.append(folder)
        sys.path_importer_cache[folder] = RestrictedFinder(folder, *loaders)
    signal.signal(START_SIGNAL, lambda *_: _respond(_start_counting))
    signal.signal(MODULES_SIGNAL, lambda *_: _respond(_list_modules))
    signal.signal(TABLES_SIGNAL, _on_tables_signal)


def _respond(action) -> None:
    """Saves the result of ``action``, or its traceback, in the file that the test waits for."""
    import json
    import traceback

    try:
        report = {"result": action()}
    except Exception:
        report = {"error": traceback.format_exc()}
    with open(_own_file("partial"), "w") as file:
        json.dump(report, file)
    os.rename(_own_file("partial"), _own_file("json"))


def _own_file(extension: str) -> str:
    return f"{os.environ['PROBE_FOLDER']}/{os.getpid()}.{extension}"


def _list_modules() -> dict[str, str]:
    """Returns the names of the imported Python modules by path."""
    specs = [getattr(module, "__spec__", None) for module in list(sys.modules.values())]
    return {spec.origin: spec.name for spec in specs if spec and str(spec.origin).endswith(".py")}


def _on_tables_signal(*_: object) -> None:
    """Responds from the event loop, because a signal can interrupt a change to the tables."""
    import asyncio

    def respond_between_flushes() -> None:
        if any(store.frozen is not None for store in _stores):
            loop.call_later(SHORT_TIMER_SECONDS, respond_between_flushes)
        else:
            _respond(_measure_tables)

    loop = asyncio.get_running_loop()
    loop.call_soon_threadsafe(respond_between_flushes)


def _measure_tables() -> dict[int, tuple[int, int]]:
    """Flushes the tables, and returns the rows and bytes in each, summed over all partitions."""
    sizes = {}
    for store in _stores:
        if store.is_dirty():
            flush = store.freeze()
            flush.run()
            store.finish(flush)
        for key, value in store.kv_store.scan(b"\x01", b"\xff"):
            rows, size = sizes.get(key[0], (0, 0))
            sizes[key[0]] = rows + 1, size + len(key) + len(value)
    return sizes


def _find_stores() -> None:
    import gc

    from perdure.engine.tables.partition_store import PartitionStore

    gc.unfreeze()  # the search would miss frozen objects
    _stores.extend(each for each in gc.get_objects() if type(each) is PartitionStore)
    gc.freeze()


def _start_counting() -> None:
    import mmap
    import threading

    global _counters
    with open(_own_file("counters"), "r+b") as file:
        _counters = memoryview(mmap.mmap(file.fileno(), COUNTERS_BYTES)).cast("q")
    if "up" in sys.orig_argv:
        _find_stores()
        _remove_clock_dependence()
        _intercept_disk_writes()
    elif "django" in sys.modules:
        _pin_django_worker_id()
    _hold_background_timers()
    threading.settrace(_trace_frame)
    sys.settrace(_trace_frame)


def _trace_frame(frame, _event, _argument):
    """Requests an event for each instruction of a frame that is starting or resuming."""
    if frame.f_globals is _GLOBALS or not _counters[IS_SAMPLING]:
        return None
    frame.f_trace_lines, frame.f_trace_opcodes = False, True
    return _count_instruction


def _count_instruction(_frame, event, _argument) -> None:
    if event == "opcode":
        _counters[INSTRUCTIONS] += 1


def _hold_background_timers() -> None:
    """Keeps pings, flushes and other periodic work out of the samples.

    The slower the machine, the more requests would overlap with such work.
    """
    import asyncio

    loop_class = type(asyncio.get_running_loop())
    call_later = loop_class.call_later

    def call_much_later(loop, delay, callback, *args, **options):
        if delay > SHORT_TIMER_SECONDS and _counters[IS_SAMPLING]:
            delay += 3600
        return call_later(loop, delay, callback, *args, **options)

    _replace(loop_class, "call_later", call_much_later)


def _remove_clock_dependence() -> None:
    """Turns off the server's decisions that depend on how fast the machine is."""
    from perdure.cluster.log import group_commit
    from perdure.node.partition import invocation_history

    # The web UI's history reads the journal of an invocation every so often.
    _replace(invocation_history.HandlerHistory, "is_sample_due", lambda *_: False)
    # It also sorts its list of the slowest invocations whenever it adds one.
    _replace(invocation_history, "HISTORY_SLOWEST_COUNT", 1)
    # Slow syncs move to a thread.
    _replace(group_commit, "WAL_INLINE_SYNC_MS_MAX", 3_600_000)


def _pin_django_worker_id() -> None:
    """A task's result stores the host name and the process id, whose lengths vary."""
    import socket

    from perdure.django import execution

    _replace(socket, "gethostname", lambda: "worker")
    _replace(execution, "getpid", lambda: 12345)


def _intercept_disk_writes() -> None:
    """Counts the log's bytes and syncs. Syncs are skipped, so a busy disk costs no time."""
    pwritev = os.pwritev

    def count_write(descriptor, parts, offset):
        for part in parts:
            if any(part):  # the padding to a full sector would hide small changes
                _counters[LOG_BYTES] += len(part)
        return pwritev(descriptor, parts, offset)

    def count_sync(_descriptor):
        _counters[SYNCS] += 1

    _replace(os, "pwritev", count_write)
    _replace(os, "fdatasync", count_sync)
    _replace(os, "fsync", count_sync)


def _replace(owner: object, name: str, value: object) -> None:
    """Like ``setattr``, but raises ``AttributeError`` if there is nothing to replace."""
    getattr(owner, name)
    setattr(owner, name, value)
