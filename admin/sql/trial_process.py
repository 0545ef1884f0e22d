"""The child process of ``TrialPlanner``, which plans statements and discards the plans.

Its standard input is a socket to the node. A statement is planned in a thread, as on the node,
while the main thread stands in for the node's event loop and measures how long it is blocked.
"""

import contextlib
import os
import resource
import signal
import socket
import sys
import threading
import time

import perdure
from perdure.admin.sql.execution import plan
from perdure.admin.sql.trial_planner import (
    CHECK_INTERVAL_S,
    EXIT_OTHER_VERSION,
    LENGTH_BYTES,
    Response,
)
from perdure.core.executor import start_thread
from perdure.core.limits import QUERY_PLAN_BLOCKING_MS, QUERY_PLAN_CPU_MS, QUERY_PLAN_MEMORY_BYTES
from perdure.core.processes.child_process import arm_lifeline
from perdure.core.processes.memory import resident_bytes

# Shorter waits for the GIL are normal when two threads share it, so they don't count as blocking.
_BLOCKED_S_MIN = 0.05


def main(partition_count: int) -> None:
    arm_lifeline()
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    # The default action of this signal kills the process, and doesn't need the GIL.
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGPROF])
    # Lazy initialization mustn't count towards the first statement's limits.
    plan("select count(*) from sys_invocation", partition_count).frame.execution_plan()
    resident_bytes_max = resident_bytes() + QUERY_PLAN_MEMORY_BYTES
    with socket.socket(fileno=0) as node, node.makefile("rb") as requests:
        node.sendall(Response.READY.value)
        while length := requests.read(LENGTH_BYTES):
            statement = requests.read(int.from_bytes(length)).decode()
            node.sendall(_run_trial(statement, partition_count, resident_bytes_max).value)


def _run_trial(statement: str, partition_count: int, resident_bytes_max: int) -> Response:
    """Plans a statement in a new thread, and waits until it finishes or exceeds a limit.

    If this thread is blocked for too long in total, SIGPROF kills the process. All times are CPU
    times, so that a busy machine doesn't cause refusals.
    """
    blocking_left_s = QUERY_PLAN_BLOCKING_MS / 1000
    started = checked = time.process_time()
    done = threading.Event()
    signal.setitimer(signal.ITIMER_PROF, blocking_left_s)
    try:
        start_thread("plan", lambda: _plan(statement, partition_count, done))
        while True:
            is_done = done.wait(CHECK_INTERVAL_S)
            previous, checked = checked, time.process_time()
            if checked - previous > _BLOCKED_S_MIN:
                blocking_left_s -= checked - previous
            if resident_bytes() > resident_bytes_max:
                return Response.TOO_LARGE
            if checked - started > QUERY_PLAN_CPU_MS / 1000:
                return Response.TOO_SLOW
            if is_done:
                return Response.READY
            signal.setitimer(signal.ITIMER_PROF, max(blocking_left_s, _BLOCKED_S_MIN))
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)


def _plan(statement: str, partition_count: int, done: threading.Event) -> None:
    try:
        # The node reports an invalid statement when it gets the same error.
        with contextlib.suppress(Exception):
            plan(statement, partition_count).frame.execution_plan()
    finally:
        done.set()


if __name__ == "__main__":
    if sys.argv[2:] not in ([], [perdure.__version__]):  # release 0.13.0 passes no version
        os._exit(EXIT_OTHER_VERSION)  # closes the socket no sooner than it sets the exit code
    main(int(sys.argv[1]))
