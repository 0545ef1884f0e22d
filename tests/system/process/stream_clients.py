"""Stream writers and subscribers that keep working while nodes fail."""

import asyncio
import json
import random
from typing import Any

from tests.support.calls import NoResponse, Response, request
from tests.support.cluster import Cluster

_JSON = {"content-type": "application/json"}
ROOT = "/perdure/streams/"
OWN = f"{ROOT}__ds/subscriptions/all"
STREAMS, MESSAGES = 6, 30


class Client:
    """Sends requests to any node, again until one answers."""

    def __init__(self, servers: Cluster) -> None:
        self._servers = servers
        self._chance = random.Random(1)

    async def send(
        self, method: str, path: str, body: object = None, headers: dict[str, str] = _JSON
    ) -> Response:
        content = json.dumps(body).encode() if body is not None else b""
        while True:
            node = self._chance.choice(self._servers.nodes)
            try:
                async with asyncio.timeout(10):
                    response = await request(node.ingress_port, method, path, content, headers)
                if response.status < 500 and response.status != 429:
                    return response
            except (TimeoutError, NoResponse, OSError, EOFError):
                pass
            await asyncio.sleep(0.05)


async def write(client: Client, number: int) -> None:
    path = f"{ROOT}log/{number}"
    await client.send("PUT", path)
    for message in range(MESSAGES):
        producer = {"producer-id": "w", "producer-epoch": "0", "producer-seq": str(message)}
        response = await client.send("POST", path, f"{number}.{message}", _JSON | producer)
        assert response.status in (200, 204), response
        await asyncio.sleep(0.1)


async def work(client: Client, seen: set[str]) -> None:
    """Claims only when a message in the wake stream says so, until it has seen all."""
    offset = "-1"
    while len(seen) < STREAMS * MESSAGES:
        wakes = await client.send("GET", f"{ROOT}wakes?offset={offset}&live=long-poll")
        assert wakes.status in (200, 204), wakes
        offset = wakes.headers["stream-next-offset"]
        if wakes.status == 200:
            claimed = await client.send("POST", f"{OWN}/claim", {"worker": "ada"})
            if claimed.status == 200:
                await read(client, claimed.json(), seen)


async def read(client: Client, claimed: Any, seen: set[str]) -> None:
    acks = []
    for stream in claimed["streams"]:
        path = f"{ROOT}{stream['path']}?offset={stream['acked_offset']}"
        text = await client.send("GET", path)
        assert text.status == 200, text
        seen.update(text.json())
        acks.append({"stream": stream["path"], "offset": text.headers["stream-next-offset"]})
    body = {"wake_id": claimed["wake_id"], "generation": claimed["generation"], "done": True}
    token = {"authorization": f"Bearer {claimed['token']}"}
    done = await client.send("POST", f"{OWN}/ack", body | {"acks": acks}, _JSON | token)
    assert done.status in (200, 409), done  # a repeated request is outdated
