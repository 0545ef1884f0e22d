"""Upgrades from a release before the previous one, which requires stopping every node.

Whatever this release refuses must leave the old one able to continue. A parcel is in flight
throughout, and each of its steps must run exactly once.
"""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path

import pytest
from tests.support.calls import post_json, request
from tests.support.child_process import ChildProcess
from tests.support.cluster import Cluster
from tests.support.command_line import run_perdure
from tests.support.polling import until
from tests.support.server_process import ServerProcess
from tests.system.process.previous_release import CURRENT, DISTANT_RELEASE, PREVIOUS_RELEASE
from tests.system.process.previous_release import distant as distant
from tests.system.process.previous_release import previous as previous
from tests.system.process.processes import EXIT_CONFIGURATION, EXIT_FAILED, EXIT_START

pytestmark = pytest.mark.long

_HOLD = "PERDURE_HOLD_UPGRADE"
# A suspension shows that the parcel's first step has been recorded.
_SETTINGS = {"PERDURE_INVOKER__INACTIVITY_TIMEOUT": "1s"}
_PROGRAM = """
from pathlib import Path

from perdure import Service, signal, step

post = Service("Post")


@step
def record(action: str) -> None:
    with Path("ledger").open("a") as ledger:
        print(action, file=ledger)


@post.handler
async def deliver() -> str:
    await record("dispatched")
    recipient = await signal("signature", str)
    await record("delivered")
    return recipient
"""


class Application:
    """The program's workers, and a parcel that waits for a signature."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._workers: list[ChildProcess] = []
        self._parcel = ""
        (folder / "post.py").write_text(_PROGRAM)

    def start_worker(self, release: Sequence[str], node: ServerProcess) -> ChildProcess:
        command = [*release, "run", "post.py", "--connect", node.ingress_url]
        log = self._folder / f"worker-{len(self._workers)}.log"
        self._workers.append(worker := ChildProcess(command, {}, log, self._folder))
        worker.start()
        return worker

    async def dispatch(self, node: ServerProcess) -> None:
        """Sends the parcel, and waits until its first step is in the journal."""
        await node.wait_for_service("Post")
        sent = await request(node.ingress_port, "POST", "/Post/deliver/send")
        self._parcel = sent.json()["invocationId"]
        await until(
            lambda: request(node.admin_port, "GET", "/perdure/invocations?handler=deliver"),
            lambda listed: [row["status"] for row in listed.json()["invocations"]] == ["suspended"],
        )

    async def finish(self, node: ServerProcess) -> None:
        """Signs for the parcel, and checks its result and its side effects."""
        path = f"/perdure/invocations/{self._parcel}/signals/signature/resolve"
        signed = await post_json(node.ingress_port, path, "Ann")
        assert signed.status in (200, 202), signed
        path = f"/restate/invocation/{self._parcel}/attach"
        assert (await request(node.ingress_port, "GET", path)).json() == "Ann"
        assert (self._folder / "ledger").read_text().split() == ["dispatched", "delivered"]

    def close(self) -> None:
        for worker in self._workers:
            worker.close()


@pytest.fixture
def application(tmp_path: Path) -> Iterator[Application]:
    with closing(Application(tmp_path)) as application:
        yield application


@pytest.fixture
def cluster(tmp_path: Path, distant: tuple[str, ...]) -> Iterator[Cluster]:
    """Three running nodes of the distant release."""
    with closing(Cluster(tmp_path, _SETTINGS, partition_count=3)) as cluster:
        for node in cluster.nodes:
            _start(node, distant)
        asyncio.run(cluster.wait_healthy())
        yield cluster


def _start(node: ServerProcess, release: Sequence[str], hold: str = "") -> None:
    node.command = [*release, *node.command[node.command.index("server") :]]
    node.environment.pop(_HOLD, None)
    if hold:
        node.environment[_HOLD] = hold
    node.start()


async def _read_refusal(
    node: ServerProcess, release: Sequence[str], hold: str = "", code: int = EXIT_START
) -> str:
    """Starts a node that must exit with ``code``, and returns what it has logged."""
    logged = node.log_path.stat().st_size
    _start(node, release, hold)
    assert await asyncio.to_thread(node.wait_exit) == code, node.log_tail()
    return node.log_path.read_bytes()[logged:].decode()


async def _verify_replicas(node: ServerProcess, release: Sequence[str]) -> None:
    for words in (("cluster", "wait", "--timeout", "50s"), ("log", "verify")):
        await asyncio.to_thread(run_perdure, *words, "--admin-url", node.admin_url, command=release)


def test_new_node_refuses_to_join_a_running_cluster(
    cluster: Cluster, application: Application, distant: tuple[str, ...]
) -> None:
    first, _, last = cluster.nodes

    async def main() -> None:
        application.start_worker(distant, first)
        await application.dispatch(first)
        assert await asyncio.to_thread(last.terminate) == 0
        refusal = await _read_refusal(last, CURRENT, code=EXIT_FAILED)
        assert "FAB0008" in refusal
        assert DISTANT_RELEASE in refusal and PREVIOUS_RELEASE in refusal

        _start(last, distant)
        await cluster.wait_healthy()
        await application.finish(last)
        await _verify_replicas(last, distant)

    asyncio.run(main())


def test_new_nodes_resume_the_work_of_a_killed_cluster(
    cluster: Cluster, application: Application, distant: tuple[str, ...]
) -> None:
    *majority, late = cluster.nodes
    first = majority[0]

    async def main() -> None:
        old_worker = application.start_worker(distant, first)
        await application.dispatch(first)
        for node in cluster.nodes:
            node.kill()
        for node in majority:
            _start(node, CURRENT)
        for node in majority:
            await node.wait_healthy()
        await cluster.wait_led(majority)
        advice = f"needs perdure {PREVIOUS_RELEASE} or later"
        await until(lambda: advice in old_worker.log.read_text(), details=old_worker.log_tail)
        application.start_worker(CURRENT, first)
        await application.finish(first)

        assert "DIR0003" in await _read_refusal(late, distant)
        _start(late, CURRENT)
        await cluster.wait_healthy()
        await _verify_replicas(late, CURRENT)

    asyncio.run(main())


def test_upgrade_cannot_be_held(
    tmp_path: Path, application: Application, distant: tuple[str, ...], previous: tuple[str, ...]
) -> None:
    async def check_refused(node: ServerProcess, hold: str) -> None:
        refusal = await _read_refusal(node, CURRENT, hold, EXIT_CONFIGURATION)
        assert DISTANT_RELEASE in refusal and "PERDURE_HOLD_UPGRADE=false" in refusal

    async def start_and_stop(node: ServerProcess, release: Sequence[str], hold: str = "") -> None:
        _start(node, release, hold)
        await node.wait_healthy()
        assert await asyncio.to_thread(node.terminate) == 0

    async def main(node: ServerProcess) -> None:
        _start(node, distant)
        await node.wait_healthy()
        old_worker = application.start_worker(distant, node)
        await application.dispatch(node)
        old_worker.kill()
        node.kill()
        await check_refused(node, "true")

        # The previous release can place such a hold, which then outlasts the setting.
        await start_and_stop(node, previous, "true")
        await check_refused(node, "")
        await start_and_stop(node, distant)

        _start(node, CURRENT, "false")
        await node.wait_healthy()
        application.start_worker(CURRENT, node)
        await application.finish(node)
        assert await asyncio.to_thread(node.terminate) == 0
        assert "DIR0003" in await _read_refusal(node, distant)

    with closing(ServerProcess(tmp_path, settings=_SETTINGS)) as node:
        asyncio.run(main(node))
