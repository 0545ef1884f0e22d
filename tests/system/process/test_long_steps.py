"""A step on a live worker starts only once, and a cancellation or a kill reaches it."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from tests.support.calls import NoResponse, Response, post_json, request
from tests.support.child_process import ManagedProcess
from tests.support.cluster import PARTITIONS, Cluster
from tests.support.polling import DEADLINE_SECONDS, until
from tests.support.server_process import ServerProcess

from perdure.core.ids import parse_invocation_id, partition_key_of, partition_of

pytestmark = pytest.mark.long

_PROGRAM = Path(__file__).with_name("long_steps_program.py")
_SHORT_TIMEOUTS = {
    "PERDURE_INVOKER__INACTIVITY_TIMEOUT": "1s",
    "PERDURE_INVOKER__ABORT_TIMEOUT": "500ms",
}
_BOTH_KINDS = ("task", "thread")


class Steps:
    """Starts invocations through one server, and reads what their steps have recorded."""

    def __init__(self, folder: Path, server: ServerProcess) -> None:
        self._folder = folder
        self._server = server
        self.ids: dict[str, str] = {}

    async def start(self, name: str, target: str = "/Jobs/run") -> None:
        headers = {"idempotency-key": name}
        response = await post_json(self._server.ingress_port, f"{target}/send", name, headers)
        assert response.status in (200, 202), response
        self.ids[name] = response.json()["invocationId"]

    async def operate(self, name: str, operation: str) -> None:
        path = f"/invocations/{self.ids[name]}/{operation}"
        response = await request(self._server.admin_port, "PATCH", path)
        assert response.status in (200, 202), response

    async def result(self, name: str) -> Response:
        path = f"/restate/invocation/{self.ids[name]}/attach"
        async with asyncio.timeout(DEADLINE_SECONDS):
            while True:
                response = await request(self._server.ingress_port, "GET", path)
                if response.status != 503:  # the partition has no leader yet
                    return response

    def release(self) -> None:
        (self._folder / "released").touch()

    def events(self, name: str) -> list[str]:
        return [event for each, event, _ in self._lines() if each == name and event != "lasting"]

    def pids(self) -> set[str]:
        return {pid for _, _, pid in self._lines()}

    async def wait_for(self, event: str, names: Iterable[str]) -> None:
        async def missing() -> set[str]:
            return set(names) - {name for name, each, _ in self._lines() if each == event}

        await until(missing, lambda found: not found, details=self._server.log_tail)

    def count_starts(self) -> dict[str, int]:
        return {name: self.events(name).count("started") for name in self.ids}

    async def finish(self) -> None:
        self.release()
        for name in self.ids:
            assert (await self.result(name)).json() == name

    async def check_each_ran_once(self) -> None:
        await self.finish()
        events = {name: self.events(name) for name in self.ids}
        assert events == {name: ["started", "ended"] for name in self.ids}

    def _lines(self) -> list[list[str]]:
        path = self._folder / "events"
        return [line.split() for line in path.read_text().splitlines()] if path.exists() else []


@asynccontextmanager
async def _workers(folder: Path, servers: Sequence[ServerProcess]) -> AsyncIterator[None]:
    """Connects one worker to each entry of ``servers``, and waits until all of them get calls."""
    command = [sys.executable, "-m", "perdure", "run", str(_PROGRAM), "--connect"]
    workers = [
        ManagedProcess(
            f"worker-{number}",
            [*command, f"http://127.0.0.1:{server.ingress_port}"],
            folder / f"worker-{number}.log",
            {"STEPS_FOLDER": str(folder)},
        )
        for number, server in enumerate(servers)
    ]
    pids = set[int]()

    async def call(server: ServerProcess) -> None:
        try:
            response = await request(server.ingress_port, "POST", "/Jobs/pid")
        except NoResponse:
            return
        if response.status == 200:
            pids.add(response.json())

    async def count() -> int:
        await asyncio.gather(*(call(server) for server in [*servers] * 2))
        return len(pids)

    try:
        for worker in workers:
            worker.start()
        await until(
            count,
            lambda found: found == len(workers),
            details=lambda: "".join(worker.log_tail() for worker in workers),
        )
        yield
    finally:
        (folder / "released").touch()
        for worker in workers:
            worker.close()


@asynccontextmanager
async def _server(
    folder: Path, worker_count: int, settings: dict[str, str] | None = None
) -> AsyncIterator[tuple[ServerProcess, Steps]]:
    server = ServerProcess(folder)
    server.environment.update(settings or {})
    try:
        server.start()
        await server.wait_healthy()
        async with _workers(folder, [server] * worker_count):
            yield server, Steps(folder, server)
    finally:
        server.close()


def test_step_outlasts_both_timeouts_and_can_still_be_cancelled(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with _server(tmp_path, 2, _SHORT_TIMEOUTS) as (_, steps):
            for name in _BOTH_KINDS:
                await steps.start(name)
            await steps.wait_for("lasting", _BOTH_KINDS)
            for name in _BOTH_KINDS:
                await steps.operate(name, "cancel")
            await steps.wait_for("cancelled", _BOTH_KINDS)
            steps.release()
            for name in _BOTH_KINDS:
                assert (await steps.result(name)).status == 409
                assert steps.events(name) == ["started", "cancelled", "ended"]

    asyncio.run(scenario())


def _parent_of(pid: int) -> int:
    return int(subprocess.check_output(["ps", "-o", "ppid=", "-p", str(pid)]))


def test_step_leaves_a_frozen_worker_after_both_timeouts(tmp_path: Path) -> None:
    async def scenario() -> None:
        settings = {**_SHORT_TIMEOUTS, "PERDURE_INVOKER__KEEP_ALIVE_TIMEOUT": "3s"}
        async with _server(tmp_path, 2, settings) as (_, steps):
            await steps.start("task")
            await steps.wait_for("lasting", ["task"])
            [frozen] = map(int, steps.pids())
            # As if its host had frozen. Otherwise the supervisor would kill the worker.
            supervisor = _parent_of(frozen)
            os.kill(supervisor, signal.SIGSTOP)
            os.kill(frozen, signal.SIGSTOP)
            try:
                steps.release()
                assert (await steps.result("task")).json() == "task"
                assert len(steps.pids()) == 2
            finally:
                os.kill(frozen, signal.SIGCONT)
                os.kill(supervisor, signal.SIGCONT)

    asyncio.run(scenario())


def test_steps_stay_on_their_workers_when_the_server_is_killed(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with _server(tmp_path, 2) as (server, steps):
            for number in range(8):
                await steps.start(f"{_BOTH_KINDS[number // 4]}-{number}")
            await steps.wait_for("lasting", steps.ids)
            assert len(steps.pids()) == 2
            server.kill()
            server.start()
            await server.wait_healthy()
            await steps.check_each_ran_once()

    asyncio.run(scenario())


def test_steps_stay_on_their_workers_when_the_leader_is_killed(tmp_path: Path) -> None:
    async def scenario() -> None:
        cluster = Cluster(tmp_path)
        try:
            cluster.start()
            leader = await cluster.find_busiest()
            survivors = [node for node in cluster.nodes if node is not leader]
            async with _workers(tmp_path, survivors):
                steps, led = Steps(tmp_path, survivors[0]), await leader.led()
                while sum(_partition(id) in led for id in steps.ids.values()) < 6:
                    number = len(steps.ids)
                    await steps.start(f"{_BOTH_KINDS[number % 2]}-{number}")
                await steps.wait_for("lasting", steps.ids)
                # A stalled relay drops connections, which may restart a step in its first second.
                starts = steps.count_starts()
                leader.kill()
                await cluster.wait_led(survivors)
                await steps.finish()
                assert steps.count_starts() == starts
        finally:
            cluster.close()

    asyncio.run(scenario())


@pytest.mark.parametrize("after", ["started", "lasting"])
def test_kill_answers_at_once_and_holds_the_lock_until_the_step_ends(
    tmp_path: Path, after: str
) -> None:
    async def scenario() -> None:
        async with _server(tmp_path, 2) as (server, steps):

            async def follow(key: str, name: str) -> None:
                response = await post_json(server.ingress_port, f"/Machine/{key}/follow", name)
                assert response.status == 200, response

            for name in _BOTH_KINDS:
                await steps.start(name, f"/Machine/{name}/run")
            await steps.wait_for(after, _BOTH_KINDS)
            callers = [asyncio.create_task(steps.result(name)) for name in _BOTH_KINDS]
            followers = [asyncio.create_task(follow(name, name)) for name in _BOTH_KINDS]
            for name in _BOTH_KINDS:
                await steps.operate(name, "kill")
            assert [(await caller).status for caller in callers] == [409, 409]
            await steps.wait_for("cancelled", _BOTH_KINDS)
            await steps.wait_for("followed", ["task"])
            await follow("other", "other")  # gives the thread's follower time to overtake it
            assert steps.events("thread") == ["started", "cancelled"]
            steps.release()
            await asyncio.gather(*followers)
            for name in _BOTH_KINDS:
                assert steps.events(name) == ["started", "cancelled", "ended", "followed"]

    asyncio.run(scenario())


def _partition(id: str) -> int:
    return partition_of(partition_key_of(parse_invocation_id(id)), PARTITIONS)
