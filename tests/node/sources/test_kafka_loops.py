"""A bug in a background loop of the Kafka client is reported to its readers."""

import asyncio
import socket
from unittest.mock import Mock

import pytest
from tests.support.polling import DEADLINE_SECONDS

from perdure.engine.tables.ruleset import Connection, Subscription
from perdure.node.sources import kafka
from perdure.node.sources.interface import SourceUnavailable

SUBSCRIPTION = Subscription(
    source="kafka://main/a", sink="service://A/b", options={}, created=1, version=1, created_at_ms=0
)


@pytest.mark.parametrize("loop", ["_pump", "_check_often"])
def test_loop_fails_its_readers_and_restarts(loop, monkeypatch):
    monkeypatch.setattr(kafka, "KAFKA_POLL_MS", 1)
    monkeypatch.setattr(kafka.KafkaClient, loop, Mock(side_effect=RuntimeError("a bug")))

    async def read(port):
        connection = Connection(properties={"bootstrap.servers": f"127.0.0.1:{port}"})
        client = kafka.KafkaClient("sub_1", SUBSCRIPTION, connection)
        await client._connect()
        try:
            for _ in range(2):
                reader = client._source_partitions[0] = kafka.KafkaPartition(client, 0, 0)
                with pytest.raises(SourceUnavailable, match="a bug"):
                    await asyncio.wait_for(reader.read(1), DEADLINE_SECONDS)
                reader.close()
        finally:
            await client.close()

    with socket.create_server(("127.0.0.1", 0)) as silent_broker:
        asyncio.run(read(silent_broker.getsockname()[1]))
