"""What operators see of real workers that are full, stuck or crashing."""

import os
import signal
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.sdk.connected_processes import Server
from tests.support.polling import wait_for

pytestmark = pytest.mark.slow

_PROGRAM = """
import asyncio, time
from contextlib import suppress
from itertools import count
from pathlib import Path
from perdure import Object, Retry, RetryLater, Service, SyncClient, TerminalError, Workflow
from perdure import handler, step

here = Path(__file__).parent
jobs = Service("Jobs")
nested = Service("Nested", concurrency=1)

def wait_for_file(name: str) -> None:
    while not (here / name).exists():
        time.sleep(0.01)

@step
def work(name: str) -> None:
    wait_for_file(name)

@step(timeout=0.05, stop_grace=0.05, retry=Retry(tries=1))
def stubborn() -> None:
    wait_for_file("give up")

@step
def call_inner(url: str) -> None:
    with SyncClient(url) as client, suppress(TerminalError):
        client.call(inner)

@nested.handler
async def inner() -> None:
    await work("jobs.py")

@nested.handler
async def outer(url: str) -> None:
    await call_inner(url)

@jobs.handler
async def hang() -> None:
    await stubborn()

@jobs.handler
async def fan_out(names: list[str]) -> None:
    await asyncio.gather(*map(work, names))

@jobs.handler
async def in_turn(names: list[str]) -> None:
    for name in names:
        await work(name)

failures = count(1)

@jobs.handler
async def fail() -> None:
    raise RetryLater(3600 if next(failures) >= 4 else 0.01)

class Model(Object, concurrency=1):
    @handler
    async def run(self, name: str) -> None:
        await work(name)

class Render(Workflow, concurrency=1):
    @handler
    async def run(self, name: str) -> None:
        await work(name)
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    made = tmp_path_factory.mktemp("workers")
    (made / "jobs.py").write_text(_PROGRAM)
    return made


@pytest.fixture(scope="module")
def node(folder: Path) -> Iterator[Server]:
    """``perdure up`` with one worker that has two slots."""
    options = (str(folder / "jobs.py"), "--processes", "1", "--concurrency", "2")
    running = Server(folder / "data", *options, command="up")
    running.start()
    try:
        wait_for(lambda: workers(running), bool)
        yield running
    finally:
        running.kill()


def workers(node: Server) -> Any:
    return [each for each in node.admin("GET", "perdure/workers")["workers"] if "services" in each]


def metric(node: Server, name: str, label: str) -> float:
    with urllib.request.urlopen(f"{node.node_url}metrics", timeout=60) as response:
        lines: list[str] = response.read().decode().splitlines()
    found = (each for each in lines if each.startswith(name + "{") and label in each)
    return sum(float(each.split()[-1]) for each in found)


def await_problem(node: Server, kind: str, is_present: bool = True) -> str:
    """Waits until a kind of problem is counted, or no longer is. Returns all problems."""

    def count() -> float:
        workers(node)  # refreshes their statuses, which saves waiting for the next poll
        return metric(node, "perdure_worker_problems", f'problem="{kind}"')

    wait_for(count, lambda found: found == is_present)
    return "\n".join(each["what"] for each in node.admin("GET", "perdure/cluster")["problems"])


def send(node: Server, path: str, body: object) -> str:
    return str(node.call(f"{path}/send", body)["invocationId"])


def await_reason(node: Server, invocation: str, words: str) -> None:
    def sentence() -> str:
        return str(node.admin("GET", f"perdure/invocations/{invocation}")["reason"]["sentence"])

    wait_for(sentence, lambda found: words in found)


def test_up_limits_its_workers_and_waiting_steps_say_so(node: Server, folder: Path) -> None:
    first = send(node, "Jobs/in_turn", ["a", "b"])
    await_reason(node, first, "has been running")
    second = send(node, "Jobs/fan_out", ["c", "d", "d"])
    (worker,) = wait_for(
        lambda: workers(node), lambda found: found and found[0]["waiting_steps"] == 2
    )
    assert (worker["running_steps"], worker["concurrency"]) == (2, 2)
    (folder / "a").touch()  # its slot goes to the step that has waited longest
    await_reason(node, first, "all slots of --concurrency (limit 2) are in use")
    (folder / "d").touch()
    await_reason(node, first, "has been running")
    for name in "bc":
        (folder / name).touch()
    node.attach(first)
    node.attach(second)


@pytest.mark.parametrize("service", ["Model", "Render"])
def test_objects_and_workflows_share_their_limit_among_keys(
    node: Server, folder: Path, service: str
) -> None:
    first = send(node, f"{service}/one/run", service)
    await_reason(node, first, "has been running")
    others = [send(node, f"{service}/{key}/run", service) for key in ("two", "three", "four")]
    await_reason(node, others[-1], "all workers of its service are at their concurrency limit")
    (worker,) = wait_for(lambda: workers(node), bool)
    assert {"name": service, "running_steps": 1, "concurrency": 1} in worker["services"]
    assert metric(node, "perdure_service_waiting_invocations", f'service="{service}"') >= 1
    (folder / service).touch()
    for each in (first, *others):
        node.attach(each)


def test_steps_that_wait_for_invocations_are_reported(node: Server) -> None:
    outer = send(node, "Nested/outer", node.ingress_url)
    problems = await_problem(node, "blocked_slots")
    assert "all slots of service Nested (limit 1)" in problems
    assert "(call_inner)" in problems
    path = "perdure/invocations?service=Nested&handler=inner"
    (inner,) = wait_for(lambda: node.admin("GET", path)["invocations"], bool)
    node.admin("PATCH", f"invocations/{inner['id']}/kill")
    assert node.attach(outer) is None
    await_problem(node, "blocked_slots", is_present=False)


def test_abandoned_step_is_reported_until_it_ends(node: Server, folder: Path) -> None:
    send(node, "Jobs/in_turn", ["done"])  # keeps the worker from being replaced
    (old,) = wait_for(lambda: workers(node), lambda found: found and "oldest_step" in found[0])
    send(node, "Jobs/hang", None)
    assert "stubborn didn't stop" in await_problem(node, "abandoned_steps")
    (folder / "give up").touch()
    await_problem(node, "abandoned_steps", is_present=False)
    (folder / "done").touch()
    wait_for(
        lambda: {each["pid"] for each in workers(node)}, lambda now: now and old["pid"] not in now
    )


def test_failures_are_counted_during_a_long_delay_in_a_scope(node: Server) -> None:
    failing = str(node.call("restate/scope/tenant/send/Jobs/fail")["invocationId"])
    await_reason(node, failing, "it can be retried at")
    wait_for(lambda: metric(node, "perdure_invoker_failing", ""), lambda found: found == 1)
    node.admin("PATCH", f"invocations/{failing}/kill")
    wait_for(lambda: metric(node, "perdure_invoker_failing", ""), lambda found: found == 0)


def test_crash_loop_is_reported(node: Server) -> None:
    killed = set[int]()
    for _ in range(3):
        pids = wait_for(lambda: {each["pid"] for each in workers(node)} - killed, bool)
        killed.add(pid := pids.pop())
        os.kill(pid, signal.SIGKILL)
    problems = await_problem(node, "crash_loop")
    assert "keeps crashing" in problems
    assert "SIGKILL" in problems
