"""Times the event loop of a server or a worker from the inside, for ``bench/shapes/stalls.py``.

Python imports this module at startup if its folder is on ``PYTHONPATH``. A timer appends the CPU
time that the loop's thread has used since the previous tick to the file ``BENCH_STALLS``.
"""

import asyncio
import os
import sys
import threading
import time
from typing import Any

_TICK_SECONDS = 0.02
"""The resolution. A shorter tick would add noticeably to an idle process's CPU time."""
_IDLE_MS = 1
_ROLES = {"up": "server", "server": "server", "run": "worker"}


def _install(role: str, path: str) -> None:
    file = os.open(path, os.O_WRONLY | os.O_APPEND)
    run = asyncio.Runner.run

    def tick(loop: asyncio.AbstractEventLoop, previous_s: float) -> None:
        now_s = time.thread_time()
        if (used_ms := (now_s - previous_s) * 1e3) > _IDLE_MS:
            os.write(file, f"{role} {used_ms:.0f}\n".encode())
        loop.call_later(_TICK_SECONDS, tick, loop, now_s)

    def run_with_ticks(runner: asyncio.Runner, *arguments: Any, **options: Any) -> Any:
        if threading.current_thread() is threading.main_thread():
            tick(runner.get_loop(), time.thread_time())
        return run(runner, *arguments, **options)

    asyncio.Runner.run = run_with_ticks  # type: ignore[method-assign, assignment]


match [word for word in sys.orig_argv[1:] if word != "-P"]:
    case ["-m", "perdure", command, *_] if command in _ROLES:
        _install(_ROLES[command], os.environ["BENCH_STALLS"])
