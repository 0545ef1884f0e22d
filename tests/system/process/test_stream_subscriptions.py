"""In a cluster, a subscription wakes its worker for all messages, while leaders are killed."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.support.cluster import Cluster
from tests.support.polling import DEADLINE_SECONDS, until
from tests.system.process.stream_clients import (
    MESSAGES,
    OWN,
    ROOT,
    STREAMS,
    Client,
    work,
    write,
)


@pytest.fixture
def servers(tmp_path: Path) -> Iterator[Cluster]:
    servers = Cluster(tmp_path)
    servers.start()
    yield servers
    servers.close()


@pytest.mark.long
def test_worker_sees_all_messages(servers: Cluster) -> None:
    async def scenario() -> None:
        await servers.wait_healthy()
        client, seen = Client(servers), set[str]()

        async def see() -> int:
            return len(seen)

        await client.send("PUT", f"{ROOT}wakes", [])
        wanted = {"type": "pull-wake", "pattern": "log/*", "wake_stream": "wakes"}
        made = await client.send("PUT", OWN, wanted | {"lease_ttl_ms": 2_000})
        assert made.status in (200, 201), made
        async with asyncio.timeout(DEADLINE_SECONDS), asyncio.TaskGroup() as group:
            group.create_task(work(client, seen))
            for number in range(STREAMS):
                group.create_task(write(client, number))
            for count in (STREAMS * MESSAGES // 4, STREAMS * MESSAGES // 2):
                await until(see, lambda found: found >= count)  # noqa: B023
                node = await servers.find_busiest()
                node.kill()
                node.start()
        assert len(seen) == STREAMS * MESSAGES

    asyncio.run(scenario())
