"""Subscriptions to topics of a real broker. `make test-kafka` runs them."""

import asyncio
import json
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from tests.admin.api.running_node import RunningNode, serve
from tests.integrations.kafka.broker import KafkaBroker
from tests.support.polling import DEADLINE_SECONDS, wait_for

from perdure.engine.tables.ruleset import Connection, Subscription
from perdure.node.sources import kafka
from perdure.node.sources.interface import SourceBatch
from perdure.node.sources.kafka import (
    UNKNOWN_TOPIC_ID,
    KafkaClient,
    decode_position,
    encode_position,
)

pytestmark = [pytest.mark.slow, pytest.mark.long]


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[KafkaBroker]:
    broker = KafkaBroker(tmp_path_factory.mktemp("kafka"))
    yield broker
    broker.stop()


@pytest.fixture(scope="module")
def service() -> Iterator[str]:
    url, process = serve("tests.integrations.kafka.services:APP")
    yield url
    process.kill()
    process.wait()


@pytest.fixture(scope="module")
def node(
    broker: KafkaBroker, service: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[RunningNode]:
    node = start(tmp_path_factory.mktemp("node"), broker, service)
    yield node
    node.stop()


def start(folder: Path, broker: KafkaBroker, service: str) -> RunningNode:
    node = RunningNode(folder)
    node.start()
    wait_for(
        lambda: node.admin("POST", "/deployments", {"uri": service}).status, {200, 201}.__contains__
    )
    properties = {"bootstrap.servers": broker.address}
    node.admin("POST", "/kafka-clusters", {"name": "main", "properties": properties})
    return node


def subscribe(node: RunningNode, topic: str, **options: str) -> str:
    settings = {name.replace("_", "."): value for name, value in options.items()}
    body = {"source": f"kafka://main/{topic}", "sink": "service://Log/note", "options": settings}
    response = node.admin("POST", "/subscriptions", body)
    assert response.status == 201, response
    id: str = response.json()["id"]
    return id


def describe(node: RunningNode, id: str) -> dict[str, Any]:
    found: dict[str, Any] = node.admin("GET", f"/perdure/subscriptions/{id}").json()
    return found


def notes(node: RunningNode, key: str) -> list[str]:
    found: list[str] = json.loads(node.call(f"/Log/{key}/read").body)
    return found


def wait_notes(node: RunningNode, key: str, expected: list[str]) -> None:
    wait_for(lambda: notes(node, key), lambda found: len(found) >= len(expected))
    assert notes(node, key) == expected


def test_records_come_in_order_and_once(broker: KafkaBroker, node: RunningNode) -> None:
    broker.create_topic("many", 3)
    broker.send("many", *((f"m{number % 5}", str(number)) for number in range(500)))
    id = subscribe(node, "many", auto_offset_reset="earliest")
    for key in range(5):
        expected = [str(number) for number in range(key, 500, 5)]
        wait_for(lambda key=key: len(notes(node, f"m{key}")), lambda count: count >= 100)
        assert [note.split()[1] for note in notes(node, f"m{key}")] == expected
    found = wait_for(lambda: describe(node, id), lambda each: len(each["parts"]) == 3)
    assert sum(each["records"] for each in found["parts"]) == 500
    assert {(each["lag"], each["waits_for"]) for each in found["parts"]} == {(0, "")}


def test_new_subscription_gets_what_comes_after_it(broker: KafkaBroker, node: RunningNode) -> None:
    broker.create_topic("later")
    broker.producer.produce("later", "before", "later", timestamp=int(time.time() * 1000) - 60_000)
    broker.producer.flush()
    subscribe(node, "later")
    broker.send("later", ("later", "after"), ("later", None))
    wait_notes(node, "later", ["1 after", "2  deleted"])


def test_offsets_of_the_group_count(broker: KafkaBroker, node: RunningNode) -> None:
    broker.create_topic("group")
    broker.send("group", *(("group", str(number)) for number in range(5)))
    consumer = Consumer({"bootstrap.servers": broker.address, "group.id": "known"})
    consumer.commit(offsets=[TopicPartition("group", 0, 3)], asynchronous=False)
    subscribe(node, "group", group_id="known")
    wait_notes(node, "group", ["3 3", "4 4"])

    def committed() -> int:
        (found,) = consumer.committed([TopicPartition("group", 0)], timeout=DEADLINE_SECONDS)
        return found.offset

    wait_for(committed, lambda offset: offset == 5)
    consumer.close()


@pytest.mark.parametrize("verb", ["pause", "remove"])
def test_next_subscription_in_a_group_continues_after_the_last_record(
    broker: KafkaBroker, node: RunningNode, monkeypatch: pytest.MonkeyPatch, verb: str
) -> None:
    monkeypatch.setattr(kafka, "KAFKA_CHECK_MS", 3_600_000)  # no periodic commits
    monkeypatch.setattr(kafka, "KAFKA_HANDOVER_MS", 0)
    broker.create_topic(verb)
    broker.send(verb, (verb, "a"), (verb, "b"))
    id = subscribe(node, verb, group_id=verb, auto_offset_reset="earliest")
    wait_notes(node, verb, ["0 a", "1 b"])
    if verb == "pause":
        assert node.admin("POST", f"/perdure/subscriptions/{id}/pause").status == 200
    else:
        assert node.admin("DELETE", f"/subscriptions/{id}").status == 202
    subscribe(node, verb, group_id=verb, auto_offset_reset="earliest")
    broker.send(verb, (verb, "c"))
    wait_notes(node, verb, ["0 a", "1 b", "2 c"])


def test_topic_that_was_made_again(broker: KafkaBroker, node: RunningNode) -> None:
    broker.create_topic("again")
    id = subscribe(node, "again")
    broker.send("again", ("again", "a"), ("again", "b"))
    wait_notes(node, "again", ["0 a", "1 b"])
    broker.delete_topic("again")
    wait_for(lambda: describe(node, id)["parts"][0]["waits_for"], bool)
    broker.create_topic("again")
    Producer({"bootstrap.servers": broker.address}).list_topics("again", timeout=DEADLINE_SECONDS)
    broker.send("again", ("again", "c"))
    wait_notes(node, "again", ["0 a", "1 b", "0 c"])


def test_ids_that_appear_make_no_other_topic(broker: KafkaBroker) -> None:
    """Brokers before 2.8 report zeros. After their upgrade, reading continues where it was."""
    broker.create_topic("upgraded")
    broker.send("upgraded", *(("key", str(number)) for number in range(5)))
    subscription = Subscription(
        source="kafka://main/upgraded",
        sink="service://Log/note",
        options={},
        created=1,
        version=1,
        created_at_ms=0,
    )

    async def read(position: bytes) -> SourceBatch:
        properties = {"bootstrap.servers": broker.address}
        client = KafkaClient("sub_1", subscription, Connection(properties=properties))
        try:
            reader = await client.open("0", position)
            return await reader.read(2)
        finally:
            await client.close()

    batch = asyncio.run(read(encode_position(UNKNOWN_TOPIC_ID, 3)))
    assert [record.value for record in batch.records] == [b"3", b"4"]
    topic_id, offset = decode_position(batch.position)
    assert (topic_id != UNKNOWN_TOPIC_ID, offset) == (True, 5)
    replaced = asyncio.run(read(encode_position("of another topic", 3)))
    assert [record.value for record in replaced.records] == [b"0", b"1"]


def test_aborted_transactions_call_nothing(broker: KafkaBroker, node: RunningNode) -> None:
    broker.create_topic("paid")
    id = subscribe(node, "paid")
    producer = Producer({"bootstrap.servers": broker.address, "transactional.id": "t"})
    producer.init_transactions()
    for value, is_kept in (("a", True), ("b", False), ("c", True), ("d", False)):
        producer.begin_transaction()
        producer.produce("paid", value, "paid")
        producer.flush()
        producer.commit_transaction() if is_kept else producer.abort_transaction()
    wait_notes(node, "paid", ["0 a", "4 c"])
    # The position is behind the last transaction, so nothing seems to be missing.
    wait_for(lambda: describe(node, id)["parts"][0]["lag"], lambda lag: lag == 0)


def test_seek_to_a_time(broker: KafkaBroker, node: RunningNode) -> None:
    broker.create_topic("seek", retention_ms="-1")
    day_ms = 24 * 3600 * 1000
    for day in range(3):
        broker.producer.produce("seek", f"day {day}", "seek", timestamp=(20_000 + day) * day_ms)
    broker.producer.flush()
    id = subscribe(node, "seek", auto_offset_reset="earliest")
    wait_notes(node, "seek", ["0 day 0", "1 day 1", "2 day 2"])
    response = node.admin(
        "POST", f"/perdure/subscriptions/{id}/seek", {"to": "2024-10-05T00:00:00Z"}
    )
    assert response.status == 200
    wait_notes(node, "seek", ["0 day 0", "1 day 1", "2 day 2", "1 day 1", "2 day 2"])


def test_node_and_broker_that_end_and_return(
    broker: KafkaBroker, service: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    broker.create_topic("return", 2)
    node = start(tmp_path, broker, service)
    id = subscribe(node, "return")
    expected: list[str] = []

    def is_read(node: RunningNode) -> bool:
        return len(notes(node, "return")) > len(expected) - 150

    def send(count: int) -> None:
        numbers = range(len(expected), len(expected) + count)
        broker.send("return", *(("return", str(number)) for number in numbers))
        expected.extend(f"{number} {number}" for number in numbers)

    try:
        for _ in range(3):
            send(200)
            wait_for(partial(is_read, node), bool)
            node.stop()
            send(20)
            node = start(tmp_path, broker, service)
        wait_notes(node, "return", expected)
        broker.stop()
        wait_for(
            lambda: [each["waits_for"] for each in describe(node, id)["parts"]],
            all,
        )
        node.admin("POST", f"/perdure/subscriptions/{id}/pause")
        wait_for(lambda: "source.commit.failed" in caplog.messages)
        node.admin("POST", f"/perdure/subscriptions/{id}/resume")
        broker.start()
        send(20)
        wait_notes(node, "return", expected)
    finally:
        node.stop()
