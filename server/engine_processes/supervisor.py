"""A pre-fork supervisor that starts, restarts and stops the engine processes.

The supervisor has no event loop or threads, so it can safely fork at any time. If it exits for any
reason, the kernel kills the engine processes.
"""

import os
import select
import signal
import socket
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import NoReturn

import msgspec
from msgspec.structs import replace

from perdure.core import structured_logging
from perdure.core.clock import Clock
from perdure.core.errors import AddressInUse, InvalidConfiguration
from perdure.core.limits import ENGINE_STOP_MS
from perdure.core.output_queue import flush_output
from perdure.core.processes.child_process import Child, fork_child
from perdure.core.retry import RestartBackoff
from perdure.node.config.model import Config
from perdure.node.config.values import Address
from perdure.server.joint_stop import JointStop
from perdure.server.machine_status import MachineStatus
from perdure.server.preloading import ADMIN_MODULES, CLUSTER_MODULES, preload
from perdure.server.process_signals import REPORT_SIGNALS, stop_signals
from perdure.server.ready_info import EXIT_NO_PROGRAM, EXIT_REMOVED, ReadyInfo

log = structured_logging.logger("workers")

# The backoff before a crashed engine process is restarted.
ENGINE_RESTART_MS_INITIAL = 100
ENGINE_RESTART_MS_MAX = 10_000


Work = Callable[[Config, Callable[[ReadyInfo], None]], int]
"""The main function of a forked engine process.

It receives the process's configuration and an ``on_ready`` callback, and returns the exit code.
"""

# The exit code for failures that a restart may fix, such as the first process not being up yet.
_TRANSIENT_FAILURE = 1
_READ_BYTES = 65_536
_WAIT_S_MAX = 3600.0  # the grace period may be infinite


class _Engine(msgspec.Struct):
    """The supervisor's view of one engine process."""

    config: Config
    process: Child | None = None
    pipe: int | None = None
    backoff: RestartBackoff = msgspec.field(
        default_factory=lambda: RestartBackoff(ENGINE_RESTART_MS_INITIAL, ENGINE_RESTART_MS_MAX)
    )
    restart_at: float | None = None
    # Buffers the JSON ``ReadyInfo`` that the process writes to ``pipe`` once it is serving.
    output: bytearray = msgspec.field(default_factory=bytearray)
    ready: ReadyInfo | None = None
    ready_at: float | None = None
    is_removed: bool = False

    @property
    def name(self) -> str:
        return self.config.node_name


class EngineSupervisor:
    """Forks one engine process per configuration, and restarts crashed ones with a backoff."""

    def __init__(
        self,
        configs: list[Config],
        work: Work,
        clock: Clock,
        grace_s: float = 0,
        machine: MachineStatus | None = None,
        joint_stop: JointStop | None = None,
    ) -> None:
        self._machine = machine
        self._joint_stop = joint_stop
        self._grace_s = grace_s
        self._engines = [_Engine(config) for config in configs]
        self._work = work
        self._clock = clock
        self._signals: list[int] = []
        self._stop_signals: list[signal.Signals] = []
        self._wakeup = (-1, -1)
        self._is_announced = False
        self._failed: int | None = None

    def run(self, on_ready: Callable[[list[ReadyInfo]], None]) -> int:
        """Starts and supervises the engine processes, and returns the exit code.

        Runs until a stop signal arrives, initial startup fails, or every process has been removed
        from the cluster. ``on_ready`` is called once, when all processes are serving.
        """
        with ExitStack() as stack:
            self._catch_signals(stack)
            # Import before forking, so that all engine processes share the memory.
            preload((*CLUSTER_MODULES, *ADMIN_MODULES))
            for engine in self._engines:
                self._start(engine)
            while not self._is_stopping():
                self._wait()
                self._forward_reports()
                self._reap()
                for engine in self._engines:
                    if self._is_due(engine):
                        self._start(engine)
                infos = [engine.ready for engine in self._engines if engine.ready is not None]
                if not self._is_announced and len(infos) == len(self._engines):
                    self._is_announced = True
                    on_ready(infos)
            code = self._stop()
        return self._failed if self._failed is not None else code

    # --- Monitoring -----------------------------------------------------------------------------

    def _catch_signals(self, stack: ExitStack) -> None:
        self._wakeup = os.pipe()
        for fd in self._wakeup:
            os.set_blocking(fd, False)
            stack.callback(os.close, fd)
        stack.callback(signal.set_wakeup_fd, signal.set_wakeup_fd(self._wakeup[1]))
        self._stop_signals = stop_signals()
        for number in (*self._stop_signals, *REPORT_SIGNALS, signal.SIGCHLD):
            before = signal.signal(number, lambda number, _: self._signals.append(number))
            stack.callback(signal.signal, number, before)

    def _is_stopping(self) -> bool:
        is_removed = all(engine.is_removed for engine in self._engines)
        return is_removed or self._failed is not None or self._has_stop_signal()

    def _has_stop_signal(self) -> bool:
        return any(number in self._stop_signals for number in self._signals)

    def _forward_reports(self) -> None:
        """Forwards any pending SIGUSR1 or SIGUSR2 (diagnostic dumps) to every engine process."""
        for number in REPORT_SIGNALS:
            while number in self._signals:
                self._signals.remove(number)
                for engine in self._engines:
                    self._send(engine, number)

    def _wait(self, until: float | None = None) -> None:
        """Blocks until a signal arrives, a child writes to its pipe, or a deadline passes.

        ``until`` is the deadline, in monotonic time. It defaults to the next scheduled restart.
        """
        times = [engine.restart_at for engine in self._engines if engine.restart_at is not None]
        if until is not None:
            times = [until]
        timeout = (
            min(max(min(times) - self._clock.monotonic(), 0.0), _WAIT_S_MAX) if times else None
        )
        pipes = {engine.pipe: engine for engine in self._engines if engine.pipe is not None}
        readable, _, _ = select.select([self._wakeup[0], *pipes], [], [], timeout)
        for fd in readable:
            if fd in pipes:
                self._read_output(pipes[fd])
        with suppress(BlockingIOError):
            os.read(self._wakeup[0], _READ_BYTES)

    def _read_output(self, engine: _Engine) -> None:
        assert engine.pipe is not None
        chunk = os.read(engine.pipe, _READ_BYTES)
        engine.output += chunk
        if chunk:
            return
        os.close(engine.pipe)
        engine.pipe = None
        with suppress(msgspec.DecodeError):  # The process died before it finished writing.
            engine.ready = msgspec.json.decode(engine.output, type=ReadyInfo, dec_hook=_read_path)
            engine.ready_at = self._clock.monotonic()

    def _reap(self) -> None:
        for engine in self._engines:
            if engine.process is None or (code := engine.process.poll()) is None:
                continue
            was_ready = engine.ready is not None
            engine.process, engine.ready = None, None
            if self._machine is not None:
                self._machine.clear(engine.name)
            if engine.pipe is not None:  # Any unread ReadyInfo is stale now.
                os.close(engine.pipe)
                engine.pipe = None
            engine.is_removed = code == EXIT_REMOVED
            if engine.is_removed or self._is_stopping():
                continue
            is_first_start = not self._is_announced and not was_ready
            if code == EXIT_NO_PROGRAM or (is_first_start and code > _TRANSIENT_FAILURE):
                self._failed = code  # The process has already printed the reason.
                return
            self._restart_later(engine, code)

    def _restart_later(self, engine: _Engine, code: int | str) -> None:
        now = self._clock.monotonic()
        served_s = now - engine.ready_at if engine.ready_at is not None else 0
        delay_ms = engine.backoff.next_delay_ms(served_s)
        engine.ready_at, engine.restart_at = None, now + delay_ms / 1000
        log.error("worker.ended", worker=engine.name, code=code, restart_ms=delay_ms)

    def _is_due(self, engine: _Engine) -> bool:
        is_due = engine.restart_at is not None and engine.restart_at <= self._clock.monotonic()
        return is_due and engine.process is None and not self._is_stopping()

    # --- Starting and stopping ------------------------------------------------------------------

    def _start(self, engine: _Engine) -> None:
        if engine.pipe is not None:
            os.close(engine.pipe)
            engine.pipe = None
        engine.restart_at = None
        engine.output.clear()
        with ExitStack() as on_failure:
            try:
                ours, theirs = os.pipe()
                on_failure.callback(os.close, ours)
                on_failure.callback(os.close, theirs)
                process = fork_child()
            except OSError as error:  # Running out of memory or descriptors may be temporary.
                self._restart_later(engine, str(error))
                return
            on_failure.pop_all()
        if process is None:
            self._run_engine(engine, theirs)
        os.close(theirs)
        engine.process, engine.pipe = process, ours
        starts = engine.backoff.failures + 1
        log.info("worker.started", worker=engine.name, process=process.pid, starts=starts)

    def _run_engine(self, engine: _Engine, pipe: int) -> NoReturn:
        """Runs the node in the forked child, and then exits."""
        code = 70
        try:
            signal.set_wakeup_fd(-1)
            for number in (*self._stop_signals, signal.SIGCHLD):
                signal.signal(number, signal.SIG_DFL)
            for number in REPORT_SIGNALS:  # until the node handles them
                signal.signal(number, signal.SIG_IGN)
            for fd in (*self._wakeup, *(other.pipe for other in self._engines)):
                if fd is not None:
                    os.close(fd)
            structured_logging.name_process(worker=engine.name)

            def on_ready(info: ReadyInfo) -> None:
                os.write(pipe, msgspec.json.encode(info, enc_hook=str))
                os.close(pipe)

            code = self._work(engine.config, on_ready)
        finally:
            with suppress(OSError):
                sys.stdout.flush()
                sys.stderr.flush()
            flush_output()
            # Exit directly, so that the child never unwinds into the supervisor's code.
            os._exit(code)

    def _stop(self) -> int:
        """Stops all engine processes and returns the highest exit code.

        If the first process is the only metadata member, it stops last, because the others need the
        metadata to shut down. In a joint stop, it waits for them itself. After the timeout or a
        second signal, the processes are killed. This is safe because all acknowledged work is in
        their logs.
        """
        codes = [0]
        first = self._engines[0]
        is_only_member = [name for name, _ in first.config.cluster.members] == [first.name]
        groups = [self._engines]
        if self._joint_stop is not None:
            self._joint_stop.begin(self._grace_s)
        elif is_only_member:
            groups = [self._engines[1:], [first]]
        for group in groups:
            self._signals.clear()
            for engine in group:
                self._send(engine, signal.SIGTERM)
            wait_ms = self._engines[0].config.shutdown_timeout_ms + ENGINE_STOP_MS
            ends_at = self._clock.monotonic() + self._grace_s + wait_ms / 1000
            while left := [engine for engine in group if self._is_running(engine, codes)]:
                is_late = self._clock.monotonic() >= ends_at
                if is_late or self._has_stop_signal():
                    for engine in left:
                        self._send(engine, signal.SIGKILL)
                self._wait(ends_at if not is_late else None)
        for engine in self._engines:
            if engine.pipe is not None:
                os.close(engine.pipe)
                engine.pipe = None
        return max(codes)

    def _is_running(self, engine: _Engine, codes: list[int]) -> bool:
        """Polls an engine process and returns whether it is still running.

        If it has exited since the last poll, its exit code is appended to ``codes``.
        """
        if engine.process is not None:
            if (code := engine.process.poll()) is None:
                return True
            engine.process = None
            codes.append(0 if code == EXIT_REMOVED else abs(code))
        if self._joint_stop is not None:
            self._joint_stop.mark_exited(engine.name)
        return False

    @staticmethod
    def _send(engine: _Engine, number: signal.Signals) -> None:
        if engine.process is not None:
            engine.process.signal(number)


def _read_path(kind: type, raw: object) -> object:
    return kind(raw)


# --- Ports ----------------------------------------------------------------------------------------


class SharedPorts:
    """Reserves the ports that the engine processes share through ``SO_REUSEPORT``.

    The supervisor keeps them bound, so that no other program can take them during a restart.
    """

    def __init__(self) -> None:
        self._sockets: list[socket.socket] = []

    def reserve(self, address: Address, key: str) -> Address:
        """Binds an address and returns it, with port 0 replaced by the assigned port.

        ``key`` names the setting that the address came from, for the error message.

        Raises:
            AddressInUse: Another program is using the address.
        """
        port = address.port
        try:
            addresses = socket.getaddrinfo(
                address.listen_host or None,
                port,
                type=socket.SOCK_STREAM,
                flags=socket.AI_PASSIVE,
            )
            if not address.listen_host and not socket.has_dualstack_ipv6():
                addresses = [each for each in addresses if each[0] != socket.AF_INET6]
            for family, kind, protocol, _, where in addresses:
                # Probe without SO_REUSEPORT, which would hide a conflict with another program.
                with _bound(
                    family, kind, protocol, (str(where[0]), port), is_shared=False
                ) as probe:
                    port = probe.getsockname()[1]
                self._sockets.append(
                    _bound(family, kind, protocol, (str(where[0]), port), is_shared=True)
                )
        except OSError as error:
            raise AddressInUse.at(address, error, key) from error
        return Address(address.host, port)

    def close(self) -> None:
        """Closes the reserved sockets, so that other programs can bind their addresses."""
        for sock in self._sockets:
            sock.close()


def share_ports(config: Config, shared: SharedPorts) -> Config:
    """Reserves the ingress and admin ports, and returns a configuration that uses them.

    Raises:
        InvalidConfiguration: This operating system can't share ports.
        AddressInUse: Another program is using one of the ports.
    """
    if sys.platform != "linux":
        raise InvalidConfiguration(
            "several processes can share ports only on Linux: omit --engine-processes"
        )
    ingress = shared.reserve(config.ingress.bind_address, "ingress.bind-address")
    admin = shared.reserve(config.admin.bind_address, "admin.bind-address")
    return replace(
        config,
        ingress=replace(config.ingress, bind_address=ingress),
        admin=replace(config.admin, bind_address=admin),
    )


def _bound(
    family: int, kind: int, protocol: int, where: tuple[str, int], *, is_shared: bool
) -> socket.socket:
    sock = socket.socket(family, kind, protocol)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if is_shared:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        sock.bind(where)
    except OSError:
        sock.close()
        raise
    return sock
