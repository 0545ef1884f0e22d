"""Child processes that never outlive their parent or leave orphans behind.

Each child leads its own process group, which is killed as soon as the child exits. A *lifeline*
handles the death of the parent, even by SIGKILL: it is a pipe with one end in each process, and
nothing is ever written to it. On Linux, the kernel kills the group when the parent's end is closed.
On other systems, a small shell process in the group does so. Neither needs the child's event loop
or the GIL. A descendant that starts its own session or process group isn't killed.

This module requires Unix, so code that clients use must not import it at the top level.
"""

import asyncio
import errno
import fcntl
import os
import select
import signal
import subprocess
import sys
import threading
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

from perdure.core.executor import start_thread
from perdure.core.import_path import python_path
from perdure.core.processes import hash_seed
from perdure.core.processes.warning_options import ignored_warnings

_VARIABLE = "_PERDURE_LIFELINE"
_F_SETSIG: int | None = getattr(fcntl, "F_SETSIG", None)  # only Linux has it
_WATCHDOG = "trap '' HUP INT QUIT TERM; exec 3<&0; (read line <&3; kill -s KILL 0) &"
_POLL_S = 0.01

_lifelines = set["Lifeline"]()
"""All open lifelines, so that a forked child can close its inherited copies of their pipes.

Otherwise, the child's siblings wouldn't be killed when the parent dies.
"""


class Child:
    """A handle for a child process that was created by ``start_child`` or ``fork_child``.

    ``exit_code`` is None while the process runs, and negative if a signal has killed it.
    """

    def __init__(
        self, pid: int, lifeline: "Lifeline | None", popen: "subprocess.Popen[bytes] | None" = None
    ) -> None:
        self.pid = pid
        self.exit_code: int | None = None
        self._lifeline = lifeline
        self._popen = popen
        self._exited: asyncio.Future[int] | None = None
        self._reaping = threading.Lock()

    def signal(self, number: int) -> None:
        """Sends a signal to the child, but not its descendants. Does nothing if it has exited."""
        if self.exit_code is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def signal_group(self, number: int) -> None:
        """Sends a signal to the child and its descendants, unless the child has exited."""
        if self.exit_code is None:
            with suppress(ProcessLookupError, PermissionError):  # macOS: only zombies are left
                os.killpg(self.pid, number)

    def kill(self) -> None:
        """Kills the child and its descendants, without waiting for them."""
        self.signal_group(signal.SIGKILL)
        self.signal(signal.SIGKILL)  # a fork may not have created its group yet

    def poll(self) -> int | None:
        """Returns the exit code, or None if the child is still running.

        If the child has exited, this also reaps it and kills the rest of its process group.
        """
        if self._reaping.acquire(blocking=False):
            try:
                self._reap(os.WNOHANG)
            finally:
                self._reaping.release()
        return self.exit_code

    def poll_for(self, seconds: float) -> int | None:
        """Like ``poll``, but blocks for up to about ``seconds`` while the child is running."""
        for _ in range(round(seconds / _POLL_S)):
            if self.poll() is not None:
                break
            threading.Event().wait(_POLL_S)
        return self.poll()

    def join(self) -> int:
        """Blocks until the child has exited, and returns its exit code."""
        with self._reaping:
            self._reap(0)
        assert self.exit_code is not None
        return self.exit_code

    async def wait(self) -> int:
        """Waits until the child has exited, and returns its exit code.

        Cancelling the wait doesn't affect the child, which is still reaped when it exits.
        """
        if self._exited is None:
            loop = asyncio.get_running_loop()
            exited = loop.create_future()

            def watch() -> None:
                code = self.join()
                with suppress(RuntimeError):  # the loop is closed
                    loop.call_soon_threadsafe(exited.set_result, code)

            try:
                start_thread(f"child-{self.pid}", watch)
            except RuntimeError:  # the system is out of threads
                while (code := self.poll()) is None:  # noqa: ASYNC110
                    await asyncio.sleep(_POLL_S)
                return code
            self._exited = exited
        return await asyncio.shield(self._exited)

    def _reap(self, flags: int) -> None:
        if self.exit_code is not None:
            return
        try:
            pid, status = os.waitpid(self.pid, flags)
        except ChildProcessError:  # SIGCHLD is ignored, so the kernel has discarded the status
            pid, status = self.pid, 0
        if pid == 0:
            return
        self.signal_group(signal.SIGKILL)  # A group id isn't reused while it has members.
        self.exit_code = os.waitstatus_to_exitcode(status)
        if self._popen is not None:
            self._popen.returncode = self.exit_code
        if self._lifeline is not None:
            self._lifeline.close()


def start_child(
    command: Sequence[str],
    *,
    pass_fds: Iterable[int] = (),
    stdin: int | None = subprocess.DEVNULL,
    stdout: int | None = None,
    stderr: int | None = None,
    env: Mapping[str, str] | None = None,
    inherits_env: bool = True,
    directory: str = "",
) -> Child:
    """Starts a command in a new session, where Ctrl-C doesn't reach it.

    The command should call ``arm_lifeline`` first. The child inherits this process's environment
    (unless ``inherits_env`` is false) and any hash seed that this process was given, plus the
    variables in ``env``. It starts in ``directory``, or else in this process's working directory.

    Raises:
        OSError: The process can't be started. See ``is_shortage``.
    """
    lifeline = Lifeline()
    theirs = lifeline.theirs
    seed = hash_seed.to_environment(hash_seed.supplied())
    inherited = os.environ | ignored_warnings() if inherits_env else {}
    try:
        identity = f"{theirs}:{os.fstat(theirs).st_ino}"
        popen = subprocess.Popen(
            command,
            stdin=stdin,
            stdout=stdout,
            stderr=stderr,
            pass_fds=(*pass_fds, theirs),
            start_new_session=True,
            cwd=directory or None,
            env={**inherited, **python_path(), **seed, **(env or {}), _VARIABLE: identity},
        )
        lifeline.attach(popen.pid)
    except BaseException:
        lifeline.close()
        raise
    finally:
        os.close(theirs)
    return Child(popen.pid, lifeline, popen)


def fork_child() -> Child | None:
    """Forks this process, which must have no threads and no event loop.

    Returns a ``Child`` in the parent, and None in the child. The child runs in a new session, and
    is killed when the parent dies.

    Raises:
        OSError: The process can't be started. See ``is_shortage``.
    """
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError, AttributeError):
            stream.flush()
    lifeline = Lifeline()
    theirs = lifeline.theirs
    try:
        pid = os.fork()
    except OSError:
        lifeline.close()
        os.close(theirs)
        raise
    if pid == 0:
        os.setsid()
        _arm(theirs)
        return None
    os.close(theirs)
    lifeline.attach(pid)
    return Child(pid, lifeline)


def fork_with_lifeline(theirs: int) -> Child | None:
    """Like ``fork_child``, but uses an existing ``Lifeline``, which another process may own.

    ``theirs`` is the child's end of the lifeline's pipe. The child is killed when the lifeline's
    owner dies. Returns a ``Child`` in the parent, and None in the child.
    """
    if pid := os.fork():
        return Child(pid, None)
    os.setsid()
    _arm(theirs)
    return None


def arm_lifeline() -> bool:
    """Ensures that this process and its descendants are killed when its parent dies.

    This works only in a process that was started by ``start_child``, and returns False in any
    other. It also removes the environment variables that ``start_child`` uses to pass the pipe and
    the hash seed.
    """
    hash_seed.take_from_environment()
    number, _, inode = os.environ.pop(_VARIABLE, "").partition(":")
    try:
        if os.fstat(int(number)).st_ino != int(inode) or os.getpgrp() != os.getpid():
            return False
    except (ValueError, OSError):
        return False
    os.set_inheritable(int(number), False)
    _arm(int(number))
    return True


def reset_signals_in_forks(numbers: Sequence[int]) -> None:
    """Arranges for forked children to restore the default handlers for the given signals.

    Otherwise a child of ``multiprocessing`` would ignore SIGTERM, and forward it to this process
    through the event loop's wakeup descriptor.
    """
    saved = threading.local()

    def block() -> None:  # a signal may arrive before the fork has reset its handlers
        saved.mask = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)

    def unblock() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, saved.mask)

    def reset() -> None:
        if os.getppid() == owner:  # Leave grandchildren's inherited handlers alone.
            signal.set_wakeup_fd(-1)
            for number in numbers:
                is_interrupt = number == signal.SIGINT
                signal.signal(
                    number, signal.default_int_handler if is_interrupt else signal.SIG_DFL
                )
        unblock()

    owner = os.getpid()
    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=reset)


def is_shortage(error: OSError) -> bool:
    """Returns whether an error means that memory, processes or file descriptors have run out."""
    return error.errno in (errno.ENOMEM, errno.EAGAIN, errno.EMFILE, errno.ENFILE)


def describe_exit(code: int) -> str:
    """Formats a child's exit status for a message, such as ``exit code 1`` or ``SIGKILL``."""
    with suppress(ValueError):
        if code < 0:
            return signal.Signals(-code).name
    return f"exit code {code}"


class Lifeline:
    """Pipes that make the kernel kill a child's process group when this process exits.

    The caller must pass ``theirs`` to the child and then close it.

    Closing one end of a pipe sends the signal only while the other end is open. If parent and child
    are killed together, the child's end may close first. This process therefore also holds both
    ends of a second pipe, and whichever end closes first sends the signal.
    """

    def __init__(self) -> None:
        self.theirs, ours = os.pipe()
        try:
            self._ends = [ours, *os.pipe()]
        except OSError:
            os.close(self.theirs)
            os.close(ours)
            raise
        _lifelines.add(self)

    def attach(self, group: int) -> None:
        for end in self._ends[1:]:
            _kill_on_hangup(end, group)

    def close(self) -> None:
        _lifelines.discard(self)
        while self._ends:
            with suppress(OSError):
                os.close(self._ends.pop())


def _close_inherited_lifelines() -> None:
    for lifeline in [*_lifelines]:
        lifeline.close()


def _arm(lifeline: int) -> None:
    if not _kill_on_hangup(lifeline, os.getpid()):
        quiet = subprocess.DEVNULL
        subprocess.run(["/bin/sh", "-c", _WATCHDOG], stdin=lifeline, stdout=quiet, stderr=quiet)
        return
    poller = select.poll()
    poller.register(lifeline, select.POLLIN)
    if poller.poll(0):  # the parent died before the kernel was watching
        os.killpg(0, signal.SIGKILL)


def _kill_on_hangup(end: int, group: int) -> bool:
    """Asks the kernel to kill a process group when the other end of a pipe is closed.

    Returns False if the system doesn't support this or rejects the request.
    """
    if _F_SETSIG is None:
        return False
    try:
        fcntl.fcntl(end, fcntl.F_SETOWN, -group)
        fcntl.fcntl(end, _F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(end, fcntl.F_SETFL, fcntl.fcntl(end, fcntl.F_GETFL) | os.O_ASYNC)
    except OSError:
        return False
    return True


os.register_at_fork(after_in_child=_close_inherited_lifelines)
