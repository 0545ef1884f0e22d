"""Kafka clusters and subscriptions over the admin API, with a broker in memory."""

from collections.abc import Iterator
from typing import Any

import pytest
from tests.admin.api.running_node import HttpResponse, RunningNode, request
from tests.node.sources.memory_source import MemoryBroker, Topic
from tests.support.polling import wait_for

from perdure.node.sources import connectors

PROPERTIES = {
    "bootstrap.servers": "127.0.0.1:9092",
    "sasl.username": "me",
    "sasl.password": "env:KAFKA_PASSWORD",
}


class Broker:
    """A broker for the node of the tests, which runs in another thread."""

    def __init__(self, server: RunningNode) -> None:
        self.server = server
        self.memory = MemoryBroker()

    def append(self, topic: str, key: bytes | None, value: bytes = b'"x"') -> None:
        self.server._loop.call_soon_threadsafe(self.memory.append, topic, 0, key, value)


@pytest.fixture(scope="module")
def broker(server: RunningNode) -> Iterator[Broker]:
    found = Broker(server)
    server.node.components.runtime._factory.sources.open_source = found.memory.open_source
    created = server.admin("POST", "/kafka-clusters", {"name": "main", "properties": PROPERTIES})
    assert created.status == 201, created
    yield found
    server.node.components.runtime._factory.sources.open_source = connectors.open_source


def subscribe(broker: Broker, topic: str, sink: str = "Keyed/put", **options: str) -> str:
    broker.memory.topics[topic] = Topic(1)
    body = {"source": f"kafka://main/{topic}", "sink": f"service://{sink}", "options": options}
    response = broker.server.admin("POST", "/subscriptions", body)
    assert response.status == 201, response
    id: str = response.json()["id"]
    assert response.headers["location"] == f"subscriptions/{id}"
    return id


def part(broker: Broker, id: str) -> dict[str, Any]:
    """Returns the only part of a subscription, once it is read."""
    path = f"/perdure/subscriptions/{id}"
    found = wait_for(lambda: broker.server.admin("GET", path).json(), lambda each: each["parts"])
    row: dict[str, Any] = found["parts"][0]
    return row


def wait_part(broker: Broker, id: str, **expected: object) -> dict[str, Any]:
    return wait_for(
        lambda: part(broker, id),
        lambda row: all(row.get(name) == value for name, value in expected.items()),
    )


def refused(response: HttpResponse) -> tuple[int, str]:
    return response.status, response.json()["restate_code"]


def test_cluster_from_creation_to_removal(server: RunningNode) -> None:
    path = "/kafka-clusters"
    created = server.admin("POST", path, {"name": "second", "properties": PROPERTIES})
    assert (created.status, created.headers["location"]) == (201, "kafka-clusters/second")
    shown = PROPERTIES | {"sasl.username": "***", "sasl.password": "***"}
    assert created.json()["properties"] == shown
    again = server.admin("POST", path, {"name": "second", "properties": PROPERTIES})
    assert again.status == 409
    assert "second" in [each["name"] for each in server.admin("GET", path).json()["clusters"]]

    changed = {"metadata.broker.list": "127.0.0.1:9093"}
    response = server.admin("PATCH", f"{path}/second", {"properties": changed})
    assert (response.status, response.json()["properties"]) == (200, changed)
    assert server.admin("GET", f"{path}/second").json()["subscriptions"] == []
    assert server.admin("DELETE", f"{path}/second").status == 202
    assert server.admin("DELETE", f"{path}/second").status == 404


@pytest.mark.parametrize(
    ("name", "properties", "status"),
    [
        ("a b", PROPERTIES, 422),
        ("a", {}, 400),
        ("a", {"bootstrap.servers": ""}, 400),
        ("a", PROPERTIES | {"sasl.password": "***"}, 400),
        ("a", PROPERTIES | {"sasl.password": "file:relative"}, 400),
        ("a", PROPERTIES | {"perdure.nope": "1"}, 400),
        ("a", PROPERTIES | {"x": "y" * (1 << 17)}, 400),
        ("a", PROPERTIES | {"group.id": ""}, 400),
        ("a", PROPERTIES | {"plugin.library.paths": "/x.so"}, 400),
    ],
)
def test_wrong_cluster_is_refused(
    server: RunningNode, name: str, properties: dict[str, str], status: int
) -> None:
    response = server.admin("POST", "/kafka-clusters", {"name": name, "properties": properties})
    assert response.status == status, response


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"source": "kafka://main"}, (400, "META0009")),
        ({"source": "amqp://main/x"}, (400, "META0009")),
        ({"source": "kafka://other/x"}, (400, "REQ0001")),
        ({"sink": "service://Keyed"}, (400, "META0009")),
        ({"sink": "service://Keyed/nope"}, (400, "META0009")),
        ({"sink": "service://perdure.Webhooks/deliver"}, (400, "META0009")),
        ({"id": "sub_x"}, (400, "REQ0001")),
        ({"options": {"perdure.pending.max": "0"}}, (400, "REQ0001")),
        ({"options": {"perdure.on.poison": "ignore"}}, (400, "REQ0001")),
        ({"options": {"auto.offset": "earliest"}}, (400, "REQ0001")),
    ],
)
def test_wrong_subscription_is_refused(
    broker: Broker, change: dict[str, Any], expected: tuple[int, str]
) -> None:
    body = {"source": "kafka://main/x", "sink": "service://Keyed/put"} | change
    assert refused(broker.server.admin("POST", "/subscriptions", body)) == expected


def test_sources_are_understood_as_people_write_them(broker: Broker) -> None:
    body = {"source": " Kafka://main/Orders ", "sink": "service://Keyed/put\n"}
    found = broker.server.admin("POST", "/subscriptions", body).json()
    assert (found["source"], found["sink"]) == ("kafka://main/Orders", "service://Keyed/put")
    assert broker.server.admin("DELETE", f"/subscriptions/{found['id']}").status == 202


def test_records_call_a_handler(broker: Broker) -> None:
    server, id = broker.server, subscribe(broker, "orders")
    for key in (b"kafka-a", None, b"kafka-b"):
        broker.append("orders", key)
    row = wait_part(broker, id, records=2, parked=1, lag=0)
    assert (row["position"], row["waits_for"]) == ("1/3", "")
    sql = f"select invoked_by_subscription_id as id from sys_invocation where invoked_by_subscription_id = '{id}'"  # noqa: E501
    headers = {"content-type": "application/json", "accept": "application/json"}
    wait_for(  # records go to the partitions of their keys
        lambda: server.admin("POST", "/query", {"query": sql}, headers=headers).json()["rows"],
        lambda rows: rows == [{"id": id}] * 2,
    )
    sql = f"select records, parked, position from perdure_sources where subscription_id = '{id}'"
    found = server.admin("POST", "/query", {"query": sql}, headers=headers).json()
    assert found["rows"] == [{"records": 2, "parked": 1, "position": "1/3"}]
    sql = f"select number, reason from perdure_parked where subscription_id = '{id}'"
    found = server.admin("POST", "/query", {"query": sql}, headers=headers).json()
    assert found["rows"] == [{"number": 1, "reason": "it has no key, but the handler needs one"}]
    metrics = request(server.node_url, "GET", "/metrics", b"", {}).body.decode().splitlines()
    for name, value in (("requests_total", 2), ("consumer_lag", 0)):
        (line,) = (row for row in metrics if f"kafka_ingress_{name}{{" in row and id in row)
        assert ('topic="orders"' in line) == (name == "consumer_lag")
        assert float(line.rpartition(" ")[2]) == value

    shown = server.admin("GET", "/subscriptions?source=kafka%3A%2F%2Fmain%2Forders").json()
    assert [each["id"] for each in shown["subscriptions"]] == [id]
    assert server.admin("GET", "/subscriptions?sink=service%3A%2F%2Fa%2Fb").json() == {
        "subscriptions": []
    }
    assert server.admin("GET", f"/subscriptions/{id}").json()["options"]["group.id"] == id
    cluster = server.admin("GET", "/kafka-clusters/main?include_subscriptions=true").json()
    assert id in [each["id"] for each in cluster["subscriptions"]]
    assert server.admin("DELETE", "/kafka-clusters/main").status == 409

    assert server.admin("DELETE", f"/subscriptions/{id}").status == 202
    assert server.admin("GET", f"/perdure/subscriptions/{id}").status == 404


def test_parked_records_are_shown_tried_again_and_dropped(broker: Broker) -> None:
    server, id = broker.server, subscribe(broker, "parked")
    path = f"/perdure/subscriptions/{id}/parts/0/parked"
    for _ in range(3):
        broker.append("parked", None)
    wait_part(broker, id, parked=3)
    records = server.admin("GET", path).json()["records"]
    assert [each["number"] for each in records] == [1, 2, 3]
    sources = server.admin("GET", "/perdure/sources").json()["subscriptions"]
    (source,) = (each for each in sources if each["id"] == id)
    assert (source["source"], source["parked"]) == ("kafka://main/parked", 3)
    assert source["parked_part"] == "0"
    assert records[0]["value"] == '"x"'
    response = server.admin("POST", f"{path}/retry", {"numbers": [1, 7]}).json()
    assert (response["count"], [each["number"] for each in response["refused"]]) == (0, [1])
    assert server.admin("POST", f"{path}/drop", {"numbers": [2]}).json()["count"] == 1
    assert server.admin("GET", f"{path}?after=1").json()["records"] == records[2:]
    assert server.admin("POST", f"{path}/drop").json()["count"] == 2
    assert part(broker, id)["parked"] == 0
    assert server.admin("GET", path.replace("/0/", "/1/")).status == 404


def test_progress_names_the_partition_with_the_oldest_parked_record(broker: Broker) -> None:
    server = broker.server
    broker.memory.topics["wide"] = Topic(3)
    body = {"source": "kafka://main/wide", "sink": "service://Keyed/put"}
    id = server.admin("POST", "/subscriptions", body).json()["id"]

    def progress() -> dict[str, Any]:
        sources = server.admin("GET", "/perdure/sources").json()["subscriptions"]
        return next(each for each in sources if each["id"] == id)

    assert "parked_at" not in progress()
    for count, number in enumerate((1, 2, 0), 1):
        server._loop.call_soon_threadsafe(broker.memory.append, "wide", number, None, b"1")
        wait_for(lambda: progress()["parked"], count.__eq__)
    for number in "120":
        path = f"/perdure/subscriptions/{id}/parts/{number}/parked"
        (record,) = server.admin("GET", path).json()["records"]
        assert (progress()["parked_part"], progress()["parked_at"]) == (number, record["parked_at"])
        server.admin("POST", f"{path}/drop")
    assert "parked_part" not in progress()


def test_pause_resume_and_seek(broker: Broker) -> None:
    server, id = broker.server, subscribe(broker, "moved", "Probe/echo")
    path = f"/perdure/subscriptions/{id}"
    broker.append("moved", None)
    wait_part(broker, id, records=1)
    assert server.admin("POST", f"{path}/pause").status == 200
    broker.append("moved", None)
    assert server.admin("GET", path).json()["problem"] == "it was paused"
    sources = server.admin("GET", "/perdure/sources").json()["subscriptions"]
    (source,) = (each for each in sources if each["id"] == id)
    assert (source["records"], source["problem"]) == (1, "it was paused")
    assert server.admin("POST", f"{path}/resume").status == 200
    wait_part(broker, id, records=2)
    assert server.admin("POST", f"{path}/seek", {"to": "Beginning"}).status == 200
    wait_part(broker, id, records=4)
    assert server.admin("POST", f"{path}/seek", {"to": "2026-01-31T12:00:00Z"}).status == 200
    assert server.admin("POST", f"{path}/seek", {"to": "yesterday"}).status == 400
