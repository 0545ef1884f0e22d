"""Task queues, and perdure used as one. Each syncs a task to disk before it acknowledges it."""

import os
import subprocess
import sys
import time
from abc import abstractmethod
from pathlib import Path
from typing import ClassVar, NamedTuple

from tests.support.ports import free_port

from bench.processes import READY_SECONDS, ROOT, BenchFailed, Process
from bench.systems import peers, postgres
from bench.systems.base import System
from bench.systems.restate_sdk import node_command, write_bytecode


class Cost(NamedTuple):
    """What some tasks took. The CPU time is the broker's plus the producer's or the workers'."""

    tasks: int
    seconds: float
    cpu_s: float


class TaskQueue(System):
    """A broker on ``port``, a producer, and workers that start only once the queue is filled."""

    workloads = frozenset({"queue"})
    application: ClassVar[str]
    """The module that defines the task, and runs the producer of ``bench/apps/producer.py``."""
    python: ClassVar[str] = str(peers.PYTHON)

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.port = free_port()
        self._marks = folder / "marks"
        self._marks.touch()
        self._environment = {"BENCH_MARKS": str(self._marks)}
        self._producer: subprocess.Popen[str] | None = None

    @abstractmethod
    def start_workers(self) -> None:
        """Starts the workers without waiting for them."""

    def prepare(self) -> None:
        """Starts the producer."""
        with (self.folder / "producer.log").open("ab") as log:
            self._producer = subprocess.Popen(
                [self.python, "-m", self.application],
                env=os.environ | self._environment,
                cwd=ROOT,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            )

    def enqueue(self, mode: str, count: int, settle_s: float = 1.1) -> Cost:
        """Enqueues tasks from one thread. ``mode`` is ``single`` or ``bulk``.

        The CPU time includes what the broker does in the next ``settle_s``, such as a flush.
        """
        assert self._producer and self._producer.stdin and self._producer.stdout
        before = self.cpu_seconds()
        print(mode, count, file=self._producer.stdin, flush=True)
        if not (reply := self._producer.stdout.readline()):
            tail = (self.folder / "producer.log").read_text(errors="replace")[-2000:]
            raise BenchFailed(f"the producer of {self.name} has exited:\n{tail}")
        time.sleep(settle_s)
        seconds, cpu_s = map(float, reply.split())
        return Cost(count, seconds, cpu_s + self.cpu_seconds() - before)

    def drain(self, count: int, seconds_max: float) -> Cost:
        """Runs the queued tasks until time is up. Starting the workers isn't included."""
        self.start_workers()
        if not self._wait_finished(1, READY_SECONDS):
            raise BenchFailed(f"{self.name} ran no task within {READY_SECONDS:.0f} s")
        before = self._totals()
        self._wait_finished(count, seconds_max)
        cost = Cost(*(now - was for now, was in zip(self._totals(), before, strict=True)))
        if not cost.tasks:
            raise BenchFailed(f"{self.name} ran too few tasks to measure: {before.tasks}")
        return cost

    def stop(self) -> None:
        if self._producer:
            self._producer.kill()
            self._producer.communicate()
            self._producer = None
        super().stop()

    def _start_worker(self, *arguments: str) -> None:
        command = [self.python, "-m", *arguments]
        self.services.append(Process(command, self._environment, self.folder / "worker.log"))

    def _totals(self) -> Cost:
        cpu_s = self.cpu_seconds() + self.service_cpu_seconds()
        return Cost(self._marks.stat().st_size, time.perf_counter(), cpu_s)

    def _wait_finished(self, count: int, seconds_max: float) -> bool:
        deadline = time.perf_counter() + seconds_max
        while self._marks.stat().st_size < count:
            for process in (*self.measured, *self.services):
                process.check_running()
            if time.perf_counter() > deadline:
                return False
            time.sleep(0.005)
        return True


class PerdureQueue(TaskQueue):
    """``perdure up``, which is restarted without its program while the queue is filled."""

    name = "perdure-queue"
    application = "bench.apps.queue_app"
    python = sys.executable

    @classmethod
    def install(cls) -> None:
        write_bytecode(ROOT)

    def launch(self) -> None:
        url = self._environment["BENCH_BROKER"] = f"http://127.0.0.1:{self.port}"
        self._restart(self.application).wait_healthy(f"{url}/ready", self.port)  # registers it
        self._restart().wait_healthy(f"{url}/restate/health", self.port)

    def start_workers(self) -> None:
        self._restart(self.application)

    def _restart(self, *program: str) -> Process:
        self.shut_down()
        ports = (self.port, free_port(), free_port())
        command, env = node_command(["up", *program], self.folder, ports)
        self.measured.append(Process(command, env | self._environment, self.folder / "perdure.log"))
        return self.measured[0]


class PerdureSteplessQueue(PerdureQueue):
    """The same with a ``def`` handler that does the work itself, as the other queues' tasks do."""

    name = "perdure-queue-stepless"
    application = "bench.apps.queue_stepless_app"


class _OnRedis(TaskQueue):
    @classmethod
    def install(cls) -> None:
        peers.install()
        _redis()

    def launch(self) -> None:
        command = [_redis(), "--bind", "127.0.0.1", "--port", str(self.port), "--save", ""]
        command += ["--dir", str(self.folder), "--appendonly", "yes", "--appendfsync", "always"]
        self.measured.append(Process(command, {}, self.folder / "redis.log"))
        self.measured[0].wait_listening(self.port)
        self._environment["BENCH_BROKER"] = f"redis://127.0.0.1:{self.port}"


class Celery(_OnRedis):
    name = "celery"
    application = "bench.apps.celery_app"

    def start_workers(self) -> None:
        options = ("--without-gossip", "--without-mingle", "--without-heartbeat")
        self._start_worker("celery", "--app", self.application, "worker", *options)


class Dramatiq(_OnRedis):
    name = "dramatiq"
    application = "bench.apps.dramatiq_app"

    def start_workers(self) -> None:
        self._start_worker("dramatiq", self.application)


class Procrastinate(TaskQueue):
    name = "procrastinate"
    application = "bench.apps.procrastinate_app"

    @classmethod
    def install(cls) -> None:
        peers.install()
        postgres.find("initdb")

    def launch(self) -> None:
        self._environment["BENCH_BROKER"] = postgres.launch(self, self.port)

    def start_workers(self) -> None:
        # By default, it runs one task at a time and logs each of them.
        options = ("--app", f"{self.application}.app", "--log-level", "warning")
        self._start_worker("procrastinate", *options, "worker", "--concurrency", "8")


def _redis() -> str:
    return peers.find_or_install("redis-server", "redis-server")


OTHER_QUEUES: tuple[type[TaskQueue], ...] = (Celery, Dramatiq, Procrastinate)
QUEUES: tuple[type[TaskQueue], ...] = (PerdureQueue, *OTHER_QUEUES)
