"""Kills the server between any two writes of the log, at a chosen failpoint in each of its runs.

Run k is killed at the k-th pass of a failpoint of the write-ahead log: before a group is written,
between its write and its sync, or between its sync and its acknowledgements. The next run starts
from the remaining files.
"""

import signal
from collections.abc import Iterable

from tests.support.child_process import ProcessFailed
from tests.support.polling import until
from tests.system.process.driver import CrashRun
from tests.system.process.dying_server import LOG_FAILPOINTS, VARIABLE


class LogFailpoints:
    """Kills the server at the given passes of each failpoint."""

    def __init__(self, run: CrashRun, passes: Iterable[int]) -> None:
        self._run = run
        self._kills = [(name, count) for count in passes for name in LOG_FAILPOINTS]

    async def run(self) -> None:
        """Runs the server once per kill, and leaves one running at the end."""
        server = self._run.server
        server.kill()
        for name, count in self._kills:
            server.environment[VARIABLE] = f"{name}:{count}"
            server.start()
            await self._wait_killed(f"{name}:{count}")
            self._run.statistics.server_kills += 1
        del server.environment[VARIABLE]
        server.start()
        await server.wait_healthy()

    async def _wait_killed(self, operation_id: str) -> None:
        server = self._run.server
        code = await until(
            server.exit_code,
            lambda code: code is not None,
            what=f"the server reaches {operation_id}",
            details=server.log_tail,
        )
        if code != -signal.SIGKILL:
            raise ProcessFailed(
                f"the server ended with {code} before {operation_id}{server.log_tail()}"
            )
