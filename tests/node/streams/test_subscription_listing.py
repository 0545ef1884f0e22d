"""What operators see and change of subscriptions to streams: /perdure/stream-subscriptions."""

import asyncio
import json
import re
from pathlib import Path
from typing import Any

import msgspec
import pytest
from tests.admin.api.remote_partitions import PARTITION_COUNT, node
from tests.admin.api.remote_partitions import request as asked_for
from tests.admin.api.running_node import request
from tests.node.streams.subscription_requests import act, send
from tests.node.webhooks.receiver import SAMPLE, Receiver, Scene, serving, with_node
from tests.support.polling import until

from perdure.admin.api.http.forwarding import ForwardRequest
from perdure.admin.api.triggers.stream_subscriptions import list_stream_subscriptions
from perdure.core.errors import PartitionUnavailable
from perdure.node.streams import subscription_state

SHOWN = {
    "type": "webhook",
    "status": "idle",
    "stream_count": 0,
    "behind_count": 0,
    "created_at": "2026-01-01T00:00:00.000Z",
}
AT = "/perdure/stream-subscriptions"
NAME = f"{AT}/room%2Fs"


async def until_shown(scene: Scene, path: str, **fields: object) -> Any:
    """Waits until a subscription has these fields, and returns all of them."""

    async def read() -> Any:
        return (await scene.admin("GET", path)).json()

    return await until(
        read, lambda found: all(found.get(name) == value for name, value in fields.items())
    )


async def gauge(scene: Scene, name: str) -> float:
    found = await asyncio.to_thread(request, scene.node_url, "GET", "/metrics", b"", {})
    line = re.search(
        rf"^perdure_stream_subscription_{name}{{[^}}]*}} (.*)$", found.body.decode(), re.M
    )
    assert line is not None
    return float(line[1])


@pytest.mark.slow
def test_worker_that_fails_is_shown_and_called_again(tmp_path, monkeypatch) -> None:
    # An automatic retry would take the lease, and the operator's retry would be refused.
    for name in ("SUBSCRIPTION_RETRY_MS", "SUBSCRIPTION_RETRY_MS_MAX"):
        monkeypatch.setattr(subscription_state, name, 3_600_000)

    async def work(scene: Scene) -> None:
        receiver = Receiver([500])
        async with serving(receiver) as url:
            wanted = {"type": "webhook", "pattern": "log/*", "webhook": {"url": url}}
            made = await scene.admin("PUT", NAME, wanted)
            assert (made.status, made.json()["status"]) == (201, "idle"), made
            assert (await scene.admin("PUT", NAME, wanted)).status == 200
            assert (await scene.admin("POST", f"{NAME}/retry")).status == 409
            await send(scene, "PUT", "log/a", ["one", "two", "three"])
            found = await until_shown(scene, NAME, status="failing")
            assert "status 500" in found["problem"]
            assert "perdure streams subscriptions retry room/s" in found["advice"]
            assert [(each["name"], each["lag"]) for each in found["streams"]] == [("room/log/a", 3)]
            assert (await gauge(scene, "failed"), await gauge(scene, "behind_streams")) == (1, 1)
            statement = "select name, pattern, behind from perdure_stream_subscriptions"
            rows = (await scene.admin("POST", "/query", {"query": statement})).json()["rows"]
            assert rows == [{"name": "room/s", "pattern": "room/log/*", "behind": 1}]
            receiver.statuses = [204]
            assert (await scene.admin("POST", f"{NAME}/retry")).status == 204
            await until_shown(scene, NAME, status="working")
            notice = receiver.events()[-1]
            root = f"{scene.ingress_url}perdure/streams/room"
            assert notice["callback_url"] == f"{root}/__ds/subscriptions/s/callback"
            acks = [{"stream": "log/a", "offset": notice["streams"][0]["tail_offset"]}]
            await act(scene, notice, "callback", notice["callback_token"], acks=acks, done=True)
            found = await until_shown(scene, NAME, status="idle")
            assert (found["behind_count"], found["stream_count"]) == (0, 1)
            assert "problem" not in found
            assert (await gauge(scene, "failed"), await gauge(scene, "behind_streams")) == (0, 0)
        assert (await scene.admin("DELETE", NAME)).status == 204
        assert (await scene.admin("GET", NAME)).status == 404

    with_node(tmp_path, work)


def test_lag_grows_while_no_worker_claims_the_lease(tmp_path: Path) -> None:
    async def work(scene: Scene) -> None:
        await send(scene, "PUT", "wakes", [])
        wanted = {"type": "pull-wake", "streams": ["log"], "wake_stream": "wakes"}
        assert (await scene.admin("PUT", NAME, wanted)).status == 201
        await send(scene, "PUT", "log", ["one"])
        await until_shown(scene, NAME, status="unclaimed")
        await send(scene, "POST", "log", ["two", "three"])
        found = (await scene.admin("GET", NAME)).json()
        assert found["streams"][0]["lag"] == 3
        assert "room/wakes" in found["advice"]

    with_node(tmp_path, work)


@pytest.mark.slow
def test_pages_have_all_subscriptions_in_order(tmp_path: Path) -> None:
    async def work(scene: Scene) -> None:
        names = [f"s{number}" for number in range(5)] + ["x" * 300]
        for name in names:
            wanted = {"type": "webhook", "streams": ["a"], "webhook": {"url": "http://localhost:1"}}
            assert (await scene.admin("PUT", f"{AT}/{name}", wanted)).status == 201
        listed: list[str] = []
        page = {"next_after": ""}
        while "next_after" in page:
            after = f"&after={page['next_after']}" if page["next_after"] else ""
            page = (await scene.admin("GET", f"{AT}?limit=2{after}")).json()
            listed += [each["name"] for each in page["subscriptions"]]
        assert listed == names

    with_node(tmp_path, work)


@pytest.mark.slow
def test_wrong_names_and_bodies_are_refused(tmp_path: Path) -> None:
    async def work(scene: Scene) -> None:
        good = {"type": "webhook", "pattern": "*", "webhook": {"url": "http://localhost:1"}}
        for name, body in (
            ("a%2F__ds%2Fb", good),
            ("%2Fa", good),
            ("a", {**good, "pattern": ""}),
            ("a", {**good, "webhook": {"url": "http://worker.example"}}),
        ):
            assert (await scene.admin("PUT", f"{AT}/{name}", body)).status == 400, (name, body)
        assert (await scene.admin("POST", f"{AT}/a/retry")).status == 404
        assert (await scene.admin("DELETE", f"{AT}/a")).status == 404
        assert (await scene.admin("GET", AT)).json()["subscriptions"] == []

    with_node(tmp_path, work)


@pytest.mark.slow
def test_handler_is_the_worker(tmp_path: Path) -> None:
    async def work(scene: Scene) -> None:
        wanted = {"type": "webhook", "pattern": "log/*"}
        for handler, status in (("take", 201), ("nothing", 400)):
            url = {"url": f"service://{SAMPLE}/{handler}"}
            name = f"{AT}/room%2F{handler}"
            made = await scene.admin("PUT", name, {**wanted, "webhook": url})
            assert made.status == status, made
        await send(scene, "PUT", "log/a", ["one", "two"])
        await until(lambda: len(scene.taken) == 1)
        notice = json.loads(scene.taken[0].input)
        assert [each["path"] for each in notice["streams"]] == ["log/a"]
        found = await until_shown(scene, f"{AT}/room%2Ftake", status="idle")
        assert (found["wake_count"], found["streams"][0]["lag"]) == (1, 0)
        stranger = {**wanted, "webhook": {"url": f"service://{SAMPLE}/take"}}
        assert (await send(scene, "PUT", "__ds/subscriptions/x", stranger)).status == 400

    with_node(tmp_path, work)


@pytest.mark.slow
def test_handler_that_fails_is_called_again(tmp_path: Path) -> None:
    async def work(scene: Scene) -> None:
        url = {"url": f"service://{SAMPLE}/fail"}
        await scene.admin("PUT", NAME, {"type": "webhook", "pattern": "*", "webhook": url})
        await send(scene, "PUT", "log", ["one"])
        found = await until_shown(scene, NAME, status="failing")
        assert "a teapot" in found["problem"]
        await until_shown(scene, NAME, wake_count=2)

    with_node(tmp_path, work)


@pytest.mark.slow
def test_handler_is_called_once_however_long_it_takes(tmp_path: Path) -> None:
    """It outlives its lease, and the node that has called it."""

    async def calls(scene: Scene) -> list[Any]:
        found = await scene.admin("GET", f"/perdure/invocations?service={SAMPLE}")
        rows: list[Any] = found.json()["invocations"]
        return rows

    async def before(scene: Scene) -> None:
        url = {"url": f"service://{SAMPLE}/hang"}
        wanted = {"type": "webhook", "pattern": "*", "webhook": url, "lease_ttl_ms": 1_000}
        await scene.admin("PUT", NAME, wanted)
        await send(scene, "PUT", "log", ["one"])
        await until_shown(scene, NAME, status="working")
        await asyncio.sleep(1.5)

    async def after(scene: Scene) -> None:
        await asyncio.sleep(1.5)
        await until_shown(scene, NAME, status="working", wake_count=1)
        (call,) = await calls(scene)
        await scene.admin("PATCH", f"/invocations/{call['id']}/kill")
        found = await until_shown(scene, NAME, status="failing")
        assert "killed" in found["problem"]

    with_node(tmp_path, before)
    with_node(tmp_path, after)


def test_pages_have_the_subscriptions_of_other_nodes() -> None:
    """Each node sends up to a page. A partition without a leader is named."""

    def answer(asked: ForwardRequest) -> dict[str, Any]:
        if asked.partition == 2:
            raise PartitionUnavailable("partition 2 has no leader")
        names = [f"s{asked.partition + PARTITION_COUNT * number}" for number in range(2)]
        return {"subscriptions": [{**SHOWN, "name": name} for name in names]}

    listed = asyncio.run(list_stream_subscriptions(node(answer), asked_for(limit="2")))
    found = msgspec.to_builtins(listed)
    assert [each["name"] for each in found["subscriptions"]] == ["s0", "s1"]
    assert (found["next_after"], found["missing"]) == ("s1", [2])
