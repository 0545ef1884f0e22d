"""Pauses before a worker that has died is restarted."""

import errno
import os

import pytest

from perdure.core.clock import SystemClock
from perdure.core.processes.child_process import start_child
from perdure.node.config.model import Config
from perdure.server.engine_processes.supervisor import ENGINE_RESTART_MS_MAX, EngineSupervisor


class _HandClock(SystemClock):
    now = 100.0

    def monotonic(self) -> float:
        return self.now


def test_worker_that_keeps_dying_is_restarted_more_slowly() -> None:
    clock = _HandClock()
    workers = EngineSupervisor([Config()], lambda _, __: 0, clock)
    (worker,) = workers._engines

    def live(seconds: float) -> float:
        """Lets the worker serve for a time and die. Returns the pause before its restart."""
        worker.process, worker.ready_at = start_child(["false"]), clock.now
        worker.process.join()
        clock.now += seconds
        workers._reap()
        assert worker.restart_at is not None
        return round(worker.restart_at - clock.now, 3)

    assert [live(0.05) for _ in range(4)] == [0.1, 0.2, 0.4, 0.8]
    assert live(ENGINE_RESTART_MS_MAX / 1000) == 0.1


def test_fork_without_memory_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    def fork() -> int:
        raise OSError(errno.ENOMEM, "Cannot allocate memory")

    monkeypatch.setattr(os, "fork", fork)
    workers = EngineSupervisor([Config()], lambda _, __: 0, _HandClock())
    (worker,) = workers._engines
    workers._start(worker)
    assert (worker.process, worker.restart_at) == (None, 100.1)
