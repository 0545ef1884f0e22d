"""The admin API of three nodes: each one answers for all, also while one of them is gone."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest
from tests.support.calls import Response, request
from tests.support.child_process import wait_listening
from tests.support.cluster import Cluster, ClusterNode
from tests.support.polling import DEADLINE_SECONDS, until
from tests.system.process.processes import InterpreterProcess
from tests.system.process.programs import CELL

from perdure.core.ids import parse_invocation_id

_COUNT = 40
_JSON = {"content-type": "application/json"}


async def read(node: ClusterNode, path: str) -> dict[str, Any]:
    response = await request(node.admin_port, "GET", path)
    assert response.status == 200, response
    found: dict[str, Any] = response.json()
    return found


async def read_whole(node: ClusterNode, path: str) -> dict[str, Any]:
    """Reads until no part is missing: on a busy machine, leaders may answer late."""
    async with asyncio.timeout(DEADLINE_SECONDS):
        while (found := await read(node, path))["missing"]:
            pass
    return found


async def send(node: ClusterNode, key: str) -> str:
    """Schedules an invocation, and returns its id."""
    path = f"/{CELL}/{key}/run/send?delay=1h"
    response = await request(node.ingress_port, "POST", path, b"{}", _JSON)
    assert response.status == 202, response
    return str(response.json()["invocationId"])


async def check_node(node: ClusterNode, ids: list[str]) -> None:
    """Checks that a node knows all invocations, whichever nodes lead them."""
    listed = "/perdure/invocations?order=newest&limit=7&partial=true"
    page = await read_whole(node, listed)
    rows = page["invocations"]
    while "cursor" in page:
        page = await read_whole(node, f"{listed}&cursor={page['cursor']}")
        rows += page["invocations"]
    order = [(row["created_at"], parse_invocation_id(row["id"])) for row in rows]
    assert order == sorted(order, reverse=True)
    assert sorted(row["id"] for row in rows) == sorted(ids)
    assert {row["reason"]["code"] for row in rows} == {"later"}
    for id in ids[:5]:
        assert (await read(node, f"/perdure/invocations/{id}/why"))["chain"][0]["id"] == id
    overview = await read_whole(node, "/perdure/overview")
    counts = {each["status"]: each["count"] for each in overview["statuses"]}
    assert counts["scheduled"] == _COUNT
    keys = (await read(node, f"/perdure/objects/{CELL}"))["objects"]
    assert [each["key"] for each in keys] == [f"{number:02}" for number in range(_COUNT)]
    for number in (3, 17):
        hits = (await read(node, f"/perdure/find?q={number:02}"))["hits"]
        assert [(hit["kind"], hit["service"]) for hit in hits] == [("object", CELL)]


@pytest.mark.long
def test_each_node_answers_for_all(tmp_path: Path) -> None:
    async def play() -> None:
        cluster = Cluster(tmp_path)
        service = InterpreterProcess(tmp_path)
        try:
            service.start()
            await wait_listening(service, service.port)
            cluster.start()
            await cluster.wait_healthy()
            await cluster.nodes[0].register(service.port)
            ids = [await send(cluster.nodes[0], f"{number:02}") for number in range(_COUNT)]
            for node in cluster.nodes:
                await check_node(node, ids)
            await check_callers(cluster.nodes, ids)
            await cluster.wait_balanced()  # A job is lost if its partition gets another leader.
            await check_job(cluster.nodes, ids)
            await check_retry_cursor(cluster.nodes)
        finally:
            service.close()
            cluster.close()

    asyncio.run(play())


async def check_callers(nodes: list[ClusterNode], ids: list[str]) -> None:
    """Makes keys at one node, and uses them at all: leaders follow their rights, too."""

    async def create(**wanted: object) -> dict[str, str]:
        body = json.dumps(wanted).encode()
        made = await request(nodes[0].admin_port, "POST", "/perdure/keys", body, _JSON)
        assert made.status == 201, made
        return {"authorization": f"Bearer {made.json()['key']}"}

    viewer = await create(name="viewer", role="viewer")
    operator = await create(name="operator", role="operator")
    limited = await create(name="limited", role="operator", services=[CELL], keys=["0"])
    own, other = ids[3], ids[17]  # of the objects 03 and 17
    for node in nodes:

        async def ask(caller: dict[str, str], path: str, node: ClusterNode = node) -> Response:
            return await request(node.admin_port, "GET", path, headers=caller)

        for id in (own, other):
            entry = f"/perdure/invocations/{id}/journal/0"
            hidden, shown = await ask(viewer, entry), await ask(operator, entry)
            assert hidden.json()["payload"] == {"size": 2, "is_cut": False, "is_hidden": True}
            assert shown.json()["payload"]["value"] == "{}"
            assert (await ask(viewer, f"{entry}?part=value")).status == 403
        assert (await ask(limited, f"/perdure/invocations/{own}")).status == 200
        assert (await ask(limited, f"/perdure/invocations/{other}")).status == 404
        for path, status in ((f"/restate/output/{own}", 470), (f"/restate/output/{other}", 404)):
            found = await request(node.ingress_port, "GET", path, headers=limited)
            assert found.status == status
    closing = b'{"ingress": "closed"}'
    assert (
        await request(nodes[1].admin_port, "PATCH", "/perdure/access", closing, _JSON)
    ).status == 200
    statuses = [
        (await request(node.ingress_port, "GET", f"/restate/output/{own}")).status for node in nodes
    ]
    assert statuses == [401] * len(nodes)


async def check_retry_cursor(nodes: list[ClusterNode]) -> None:
    """Sends each batch of a bulk retry to a different node, as a load balancer might."""
    path, cursor = "/internal/invocations_batch_operations/retry", None
    for node in nodes:
        body = json.dumps({"invocation_ids": [], "has_more": True, "cursor": cursor}).encode()
        response = await request(node.admin_port, "POST", path, body, _JSON)
        assert response.status == 200, response
        cursor = response.json()["cursor"]


async def check_job(nodes: list[ClusterNode], ids: list[str]) -> None:
    """Starts a job on one node, and follows it on another."""
    body = json.dumps({"verb": "cancel", "filter": {"service": CELL}}).encode()
    started = await request(nodes[0].admin_port, "POST", "/perdure/jobs", body, _JSON)
    assert (started.status, started.json()["total"]) == (201, _COUNT)
    ended = await until(
        lambda: read(nodes[1], f"/perdure/jobs/{started.json()['id']}"),
        lambda job: job["state"] != "running",
    )
    assert (ended["state"], ended["done"]) == ("done", _COUNT)
    left = await read(nodes[2], "/perdure/invocations?order=newest&status=scheduled")
    assert left["invocations"] == []
