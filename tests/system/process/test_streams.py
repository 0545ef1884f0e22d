"""Readers of streams in a cluster, while services and leaders are killed."""

import asyncio
import json
import random
import sys
from abc import ABC, abstractmethod
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.support.calls import NoResponse, request
from tests.support.child_process import ManagedProcess, wait_listening
from tests.support.cluster import Cluster
from tests.support.polling import DEADLINE_SECONDS
from tests.support.ports import free_port
from tests.system.process.token_service import TOKENS

_JSON = {"content-type": "application/json"}
_PIECES = ["a", "b", "c"]
_SERVICE = Path(__file__).with_name("token_service.py")
_GONE = 410


@pytest.fixture
def servers(tmp_path: Path) -> Iterator[Cluster]:
    servers = Cluster(tmp_path)
    servers.start()
    yield servers
    servers.close()


class Reader(ABC):
    """Follows a stream through any node, and breaks off again and again."""

    def __init__(self, servers: Cluster, path: str, seed: int) -> None:
        self._servers = servers
        self._path = path
        self._chance = random.Random(seed)
        self.shown: list[str] = []
        self.offset = "-1"
        self.is_closed = False

    async def follow(self) -> None:
        """Reads until the stream is closed."""
        while not self.is_closed:
            node = self._chance.choice(self._servers.nodes)
            try:
                async with asyncio.timeout(self._chance.uniform(0.05, 2.0)):
                    await self.read(node.ingress_port)
            except (TimeoutError, NoResponse, OSError, EOFError):
                await asyncio.sleep(0.02)

    @abstractmethod
    async def read(self, port: int) -> None:
        """Reads on from the offset, until the stream is closed or the connection breaks."""


class EventReader(Reader):
    """Shows events as a page does: it goes back if it is asked to."""

    async def read(self, port: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        target = f"{self._path}?offset={self.offset}&live=sse&rewind=true"
        writer.write(f"GET {target} HTTP/1.1\r\nhost: test\r\n\r\n".encode())
        try:
            status = (await reader.readuntil(b"\n")).split()[1]
            if status != b"200":
                raise NoResponse(f"status {status!r}")
            kind, data = "", ""
            while line := (await reader.readline()).decode():
                name, _, value = line.rstrip("\r\n").partition(":")
                if name == "event":
                    kind = value.strip()
                elif name == "id":
                    id = value
                elif name == "data":
                    data = value
                elif not line.strip() and kind:
                    self._take(kind, data, id)
                    kind = ""
        finally:
            writer.close()

    def _take(self, kind: str, data: str, id: str) -> None:
        if kind == "data":
            self.shown += json.loads(data)
        elif kind == "rewind":
            del self.shown[int(data) :]
        else:
            control = json.loads(data)
            self.is_closed = control.get("streamClosed", False)
            id = control["streamNextOffset"]
        self.offset = id


class PlainReader(Reader):
    """A client of the protocol: after status 410 it begins anew."""

    async def read(self, port: int) -> None:
        target = f"{self._path}?offset={self.offset}&live=long-poll"
        response = await request(port, "GET", target)
        if response.status == _GONE:
            self.shown, self.offset = [], "-1"
            return
        if response.status not in (200, 204):
            raise NoResponse(f"status {response.status}")
        if response.status == 200:
            self.shown += response.json()
        self.offset = response.headers["stream-next-offset"]
        self.is_closed = "stream-closed" in response.headers


@pytest.mark.long
def test_all_readers_end_with_what_the_handler_has_said(servers: Cluster, tmp_path: Path) -> None:
    port = free_port()
    command = [sys.executable, "-m", "perdure", "run", str(_SERVICE), "--port", str(port)]
    service = ManagedProcess("service", command, tmp_path / "service.log", {})

    async def scenario() -> None:
        await servers.wait_healthy()
        service.start()
        await wait_listening(service, port)
        one = servers.nodes[0]
        body = json.dumps({"uri": f"http://127.0.0.1:{port}"}).encode()
        assert (await request(one.admin_port, "POST", "/deployments", body, _JSON)).status == 201
        sent = await request(
            one.ingress_port, "POST", "/Talker/talk/send", json.dumps(_PIECES).encode(), _JSON
        )
        path = f"/perdure/streams/{sent.json()['invocationId']}"
        readers = [
            (EventReader if number % 2 else PlainReader)(servers, path, number)
            for number in range(8)
        ]
        async with asyncio.timeout(DEADLINE_SECONDS), asyncio.TaskGroup() as group:
            for reader in readers:
                group.create_task(reader.follow())
            for _ in range(2):
                await asyncio.sleep(1)
                service.kill()
                service.start()
                await asyncio.sleep(1)
                node = await servers.find_busiest()
                node.kill()
                node.start()
        await servers.wait_healthy()  # the last one that was killed may still start
        output = f"/restate/invocation/{sent.json()['invocationId']}/output"
        said = (await request(one.ingress_port, "GET", output)).json()
        for reader in readers:
            shown = [[each for each in reader.shown if each[0] == piece] for piece in _PIECES]
            assert shown == said
            assert len(reader.shown) == TOKENS * len(_PIECES)

    try:
        asyncio.run(scenario())
    finally:
        service.close()
