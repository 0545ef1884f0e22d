"""A worker whose connections are full for a moment hasn't left."""

import asyncio
from unittest.mock import Mock

from tests.support.polling import until
from tests.web.loopback import run

from perdure.core.limits import CONNECTED_RETURN_MS
from perdure.engine.tables.invocations import Worker
from perdure.node.invoker.interfaces import WorkerState
from perdure.node.workers.connections import ConnectedWorkers, WorkerInfo
from perdure.node.workers.workers import Workers


def connect(clock: Mock) -> tuple[Workers, Mock]:
    """Returns workers with one on the host "one", and its only connection, which is full."""
    client, connection = Mock(), Mock(is_closed=False, is_draining=False)
    client.take.return_value = connection
    connection.has_capacity.return_value = connection.is_retired.return_value = False
    workers = Workers(client, Mock(), clock, 1)
    workers.processes = ConnectedWorkers(client, list, lambda _: None)
    process = WorkerInfo(id="p", machine="one", pid=7, deployment="dp", caller="", since_ms=1)
    workers.processes.take(process, Mock(), Mock(), None)
    return workers, connection


def test_sticky_invocation_continues_without_a_new_connection() -> None:
    async def work() -> None:
        (workers, connection), started = connect(Mock()), list[str]()
        assert workers.deployments_on("one") == set()
        workers.wait_for_host("absent", lambda: started.append("absent"))
        workers.wait_for_host("one", lambda: started.append("one"))
        connection.has_capacity.return_value = True
        await until(lambda: bool(started))
        await asyncio.sleep(0)
        assert started == ["one"]

    run(work)


def test_owner_gets_a_new_grace_period_each_time() -> None:
    clock, owner = Mock(), Worker("p", "dp")
    workers, connection = connect(clock)
    clock.monotonic.return_value = 0
    assert workers.state_of(owner, CONNECTED_RETURN_MS) is WorkerState.ABSENT
    connection.has_capacity.return_value = True
    assert workers.state_of(owner, CONNECTED_RETURN_MS) is WorkerState.PRESENT
    clock.monotonic.return_value = 3600
    connection.has_capacity.return_value = False
    assert workers.state_of(owner, CONNECTED_RETURN_MS) is WorkerState.ABSENT
