"""Three server processes operated with the command: status, hand-over, drain, and a node that
dies."""

import asyncio
import json
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from tests.support.calls import request
from tests.support.child_process import ManagedProcess, wait_listening
from tests.support.cluster import Cluster, ClusterNode
from tests.support.polling import DEADLINE_SECONDS, until, wait_for
from tests.support.ports import free_port
from tests.system.process.commands import perdure

from perdure.admin.metrics import cluster_metrics

pytestmark = pytest.mark.long

_CALLS = 160
_RESTARTED = 20
_BODY = b"x" * 10_000
_DRAIN_STATES = ("draining", "disabled")


@pytest.fixture
def servers(tmp_path: Path) -> Iterator[Cluster]:
    servers = Cluster(tmp_path)
    servers.start()
    yield servers
    for node in servers.nodes:
        ManagedProcess.close(node)


@pytest.fixture
def echo(tmp_path: Path) -> Iterator[ManagedProcess]:
    port = free_port()
    command = [sys.executable, "-m", "tests.system.process.echo_service", "--port", str(port)]
    service = ManagedProcess("echo", command, tmp_path / "echo.log")
    service.start()
    asyncio.run(wait_listening(service, port))
    yield service
    service.close()


def wait_for_status(node: ClusterNode, is_done: Callable[[Any], bool]) -> Any:
    """Polls the cluster's status over HTTP, which is much cheaper than running the command."""
    return wait_for(
        lambda: asyncio.run(request(node.admin_port, "GET", "/perdure/cluster")),
        lambda response: response.status == 200 and is_done(response.json()),
    ).json()


def move(node: ClusterNode, partition: int, to: str) -> None:
    """Makes a node lead a partition. Repeats this, because the controller may be moving it, too."""
    wait_for(
        lambda: perdure(node, "partitions", "lead", str(partition), "--to", to),
        lambda result: result[0] == 0 and result[1]["leader"] == to,
    )


def documented(scrape: str) -> set[str]:
    """Returns the names of all metrics that a scrape describes."""
    return {line.split()[2] for line in scrape.splitlines() if line.startswith("# HELP ")}


def get(port: int, path: str) -> Any:
    response = asyncio.run(request(port, "GET", path))
    assert response.status == 200, response
    return response


def test_operating_a_cluster_with_the_command(servers: Cluster, echo: ManagedProcess) -> None:
    asyncio.run(servers.wait_healthy())
    one, _, three = servers.nodes
    well = wait_for_status(one, lambda document: not document["problems"])
    _, status = perdure(one, "cluster", "status")
    ids = {row["name"]: row["id"] for row in status["nodes"]}
    assert sorted(ids) == ["n1", "n2", "n3"]
    members = get(three.admin_port, "/cluster-health").json()["metadata_cluster_health"]["members"]
    assert sorted(members) == sorted(ids.values())
    assert get(one.own_port, "/health").json()["log_server_status"] == "Ready"
    # Some metrics appear only after leaders have checked their logs.
    absent = (cluster_metrics.REPLICA_LAG, cluster_metrics.DOMAIN_DOWN, cluster_metrics.DOMAIN_RISK)
    expected = {each.name for each in cluster_metrics.METRICS if each not in absent}
    wait_for(
        lambda: expected - documented(get(one.own_port, "/metrics").body.decode()),
        lambda missing: not missing,
    )

    asyncio.run(check_sql(servers, echo))

    leader = well["partitions"][0]["leader"]
    to = next(name for name in ids if name != leader)
    move(one, 0, to)
    assert perdure(three, "partitions", "pin", "0", "--to", to)[1]["pinned"] == to

    check_logs_and_metadata(servers)

    code, drained = perdure(one, "nodes", "drain", "n3")
    assert (code, drained["worker"] in _DRAIN_STATES) == (0, True)
    code, refused = perdure(one, "nodes", "remove", "n3", "--yes")
    assert code == 1
    assert "MEMB0001" in refused
    wait_for_status(one, lambda document: _node(document, "n3")["leads"] == 0)
    assert perdure(three, "nodes", "undrain", "n3")[1]["worker"] == "active"

    for number in range(1, 4):
        move(one, number, "n3")
    asyncio.run(check_sql_while_a_leader_dies(one, three))
    wait_for_status(one, lambda document: _node(document, "n3")["state"] == "dead")
    ill = wait_for(
        lambda: perdure(one, "cluster", "status")[1], lambda found: isinstance(found, dict)
    )
    assert any(problem["what"].startswith("n3 is dead") for problem in ill["problems"])
    wait_for_status(one, lambda document: all(row["leader"] for row in document["partitions"]))
    three.start()
    wait_for_status(one, lambda document: _node(document, "n3")["state"] == "alive")


def check_logs_and_metadata(servers: Cluster) -> None:
    """Checks that replicas agree, reconfigures and seals a log, and reads the metadata."""
    one, two, _ = servers.nodes
    code, verified = perdure(two, "log", "verify", "0", "1")
    assert code == 0, verified
    assert [row["partition"] for row in verified["verifications"]] == [0, 1]
    (first, *_) = verified["verifications"][0]["segments"]
    # The first segments may have been opened before all nodes were up.
    assert len(first["answered"]) >= 2
    assert first["absent"] == first["missing"] == first["diverging"] == []
    scrape = get(two.own_port, "/metrics").body.decode()
    assert re.search(r'perdure_log_diverging_records{[^}]*partition="1"} 0.0', scrape)
    assert re.search(r"perdure_metadata_places_reached{[^}]*} 3.0", scrape)

    before = perdure(one, "log", "describe", "1")[1]
    code, after = perdure(one, "log", "reconfigure", "1")
    assert (code, after["epoch"] > before["epoch"]) == (0, True)
    code, sealed = perdure(one, "log", "seal", "1", "--yes")
    assert (code, sealed["absent"]) == (0, [])

    code, looked = perdure(two, "log", "unsafe-close", "2")
    assert (code, looked["silent"], looked["given_up"]) == (1, [], [])
    assert "enough for a regular takeover" in looked["refusal"]
    segment = str(looked["segment"])
    code, refused = perdure(two, "log", "unsafe-close", "2", "--segment", segment, "--yes")
    assert (code, "LOG0009" in refused) == (1, True)

    code, status = perdure(two, "metadata", "status")
    assert (code, status["backend"], len(status["places"])) == (0, "members", 3)
    assert [operation_id["state"] for operation_id in status["places"]].count("leader") == 1
    assert perdure(two, "metadata", "get", "cluster")[1]["value"]["partition_count"] == 8
    keys = [row["key"] for row in perdure(one, "metadata", "list", "nodes/")[1]["registers"]]
    assert keys == ["nodes/1", "nodes/2", "nodes/3"]
    assert len(perdure(one, "partitions", "replicas", "0")[1]["partitions"][0]["replicas"]) == 3


async def sql(node: ClusterNode, statement: str) -> list[dict[str, Any]]:
    """Returns the rows of a statement. Repeats it while a partition has no leader."""
    headers = {"content-type": "application/json", "accept": "application/json"}
    body = json.dumps({"query": statement}).encode()
    response = await until(
        lambda: request(node.admin_port, "POST", "/query", body, headers),
        lambda response: response.status != 503,
    )
    assert response.status == 200, response
    return response.json()["rows"]


async def check_sql(servers: Cluster, echo: ManagedProcess) -> None:
    """Checks that every node sees all acknowledged invocations, and the sessions of all leaders."""
    port = int(echo.command[-1])
    await servers.nodes[0].register(port)
    for node in servers.nodes:
        await node.wait_for_service("Echo")

    async def call(number: int, verb: str) -> str:
        node = servers.nodes[number % len(servers.nodes)]
        headers = {"idempotency-key": str(number), "content-type": "text/plain"}
        path = f"/Echo/echo{verb}"
        response = await request(node.ingress_port, "POST", path, _BODY, headers)
        assert response.status < 300, response
        return response.headers["x-restate-id"]

    ids = sorted(await asyncio.gather(*(call(number, "") for number in range(_CALLS))))
    for node in servers.nodes:
        rows = await sql(node, "select id, status from sys_invocation order by id")
        assert rows == [{"id": id, "status": "completed"} for id in ids]
        (row,) = await sql(node, "select count(*) as n, sum(raw_length) as size from sys_journal")
        assert row["n"] == 2 * _CALLS
        assert row["size"] > _CALLS * len(_BODY)
    echo.kill()
    failing = [await call(_CALLS + number, "/send") for number in range(3)]
    statement = "select id, retry_count from sys_invocation where status = 'backing-off'"
    for node in servers.nodes:
        rows = await until(
            partial(sql, node, statement),
            lambda rows: sorted(row["id"] for row in rows) == sorted(failing),
        )
        assert all(row["retry_count"] >= 1 for row in rows)
    echo.start()
    await wait_listening(echo, port)
    await check_batch(servers.nodes[0], ids[:_RESTARTED])


async def check_batch(node: ClusterNode, ids: list[str]) -> None:
    """Checks that one node restarts invocations of all partitions."""
    path = "/internal/invocations_batch_operations/restart-as-new"
    headers = {"content-type": "application/json"}
    body = json.dumps({"invocation_ids": ids}).encode()
    response = await request(node.admin_port, "POST", path, body, headers)
    assert response.status == 200, response
    document = response.json()
    assert sorted(each["old_invocation_id"] for each in document["succeeded"]) == ids, document
    assert not document["failed"]


async def check_sql_while_a_leader_dies(one: ClusterNode, other: ClusterNode) -> None:
    """Kills a leader while a result is being sent: the response is cut. The next statement is
    complete."""
    # The cross join repeats each large row, so the response starts long before its end.
    statement = (
        "select b.raw, a.index from (select index from sys_journal limit 12) a cross join "
        "sys_journal b"
    )
    body = json.dumps({"query": statement}).encode()
    reader, writer = await asyncio.open_connection("127.0.0.1", one.admin_port)
    writer.write(
        b"POST /query HTTP/1.1\r\nhost: x\r\ncontent-type: application/json\r\n"
        b"accept: application/json\r\nconnection: close\r\ncontent-length: %d\r\n\r\n"
        % len(body)
        + body
    )
    with closing(writer):
        async with asyncio.timeout(DEADLINE_SECONDS):
            assert b" 200 " in await reader.readline()
            other.kill()
            remaining = await reader.read()
    assert not remaining.endswith(b"0\r\n\r\n"), "it ended as if it were whole"
    (row,) = await sql(one, "select count(*) as n from sys_invocation")
    assert row["n"] == _CALLS + 3 + _RESTARTED


def _node(document: Any, name: str) -> Any:
    return next(row for row in document["nodes"] if row["name"] == name)
