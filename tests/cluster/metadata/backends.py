"""Runs one test suite against every implementation of the metadata store."""

import asyncio
import base64
import json
import os
import random
import subprocess
import urllib.request
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any, Protocol

from tests.cluster.metadata.simulated_quorum import SimQuorum
from tests.simulation.harness.environment.disk import SimDisk
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.support.polling import wait_for
from tests.support.ports import free_port

from perdure.cluster.metadata.etcd import EtcdMetadata, EtcdSettings
from perdure.cluster.metadata.file_store import FileMetadata
from perdure.cluster.metadata.register_store import Registers
from perdure.core.clock import SystemClock
from perdure.storage.disk import OsDisk

Opener = Callable[[], Awaitable[Registers]]
"""Opens the same registers again, as after a restart."""
Test = Callable[[Opener], Coroutine[Any, Any, None]]


class Backend(Protocol):
    """Runs a test against an empty store."""

    def run(self, test: Test) -> None: ...


class LocalBackend:
    """Files in a folder of the real disk."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def run(self, test: Test) -> None:
        async def open_store() -> Registers:
            return FileMetadata(OsDisk(self._folder))

        asyncio.run(test(open_store))


class SimLocalBackend:
    """Files on a simulated disk."""

    def run(self, test: Test) -> None:
        disk = SimDisk(random.Random(1))

        async def open_store() -> Registers:
            return FileMetadata(disk)

        asyncio.run(test(open_store))


class RaftBackend:
    """Three Raft members with their clients, in virtual time over a simulated network.

    Each further opening restarts all members after a power loss.
    """

    def run(self, test: Test) -> None:
        async def main(loop: SimLoop) -> None:
            quorum = SimQuorum(loop, random.Random(1))
            await quorum.start()
            clients: list[Registers] = []

            async def open_store() -> Registers:
                if clients:
                    for node in quorum.nodes:
                        await quorum.lose_power(node)
                        await quorum.boot(node)
                client = quorum.client(quorum.nodes[len(clients) % 3])
                clients.append(client)
                return client

            try:
                await test(open_store)
            finally:
                await quorum.aclose()

        run(1, main)


class EtcdBackend:
    """A real etcd server. Each test has a prefix of its own."""

    _prefixes = 0

    def __init__(self, endpoint: str) -> None:
        self._endpoint = endpoint

    def run(self, test: Test) -> None:
        EtcdBackend._prefixes += 1
        settings = EtcdSettings(endpoints=[self._endpoint], prefix=f"test {EtcdBackend._prefixes}/")

        async def main() -> None:
            opened: list[EtcdMetadata] = []

            async def open_store() -> Registers:
                opened.append(EtcdMetadata(settings, SystemClock()))
                return opened[-1]

            try:
                await test(open_store)
            finally:
                for store in opened:
                    await store.aclose()

        asyncio.run(main())


class EtcdServer:
    """An etcd process with its own ports."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.process: subprocess.Popen[bytes] | None = None
        self.endpoint = self._peer = ""

    def start(self) -> None:
        """Starts etcd with free ports, and waits until it serves."""
        ports = [free_port(), free_port()]
        self.endpoint, self._peer = f"127.0.0.1:{ports[0]}", f"127.0.0.1:{ports[1]}"
        self.start_again()

    def start_again(self) -> None:
        """Starts etcd with the same data and ports, and waits until it serves."""
        client, peer = f"http://{self.endpoint}", f"http://{self._peer}"
        log = self._folder / "log"
        with log.open("wb") as output:
            self.process = subprocess.Popen(
                [
                    "etcd",
                    *("--name", "one", "--data-dir", str(self._folder / "data")),
                    *("--listen-client-urls", client, "--advertise-client-urls", client),
                    *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
                    *("--initial-cluster", f"one={peer}", "--logger", "zap"),
                ],
                stdout=output,
                stderr=output,
                env={**os.environ, "ETCD_UNSUPPORTED_ARCH": ""},
            )
        wait_for(
            lambda: (
                b"serving client traffic" in log.read_bytes() or self.process.poll() is not None
            ),
            what=lambda: f"etcd to start:\n{log.read_text()}",
        )
        assert self.process.poll() is None, log.read_text()

    def control(self, path: str, *, token: str = "", **document: Any) -> Any:
        """Calls etcd's JSON interface, for example ``auth/enable``."""
        request = urllib.request.Request(
            f"http://{self.endpoint}/v3/{path}",
            json.dumps(document).encode(),
            {"authorization": token} if token else {},
        )
        with urllib.request.urlopen(request, timeout=10) as response:
            return json.load(response)

    def control_as(self, user: str, user_password: str, path: str, **document: Any) -> None:
        """Calls etcd's JSON interface as a user."""
        login = self.control("auth/authenticate", name=user, password=user_password)
        self.control(path, token=login["token"], **document)

    def require_password(
        self, user: str, password: str, prefix: str, permission: str = "READWRITE"
    ) -> None:
        """Turns authentication on. Only ``root`` and ``user`` may use keys below ``prefix``."""
        begin = prefix.encode()
        end = begin[:-1] + bytes([begin[-1] + 1])
        keys = {
            "key": base64.b64encode(begin).decode(),
            "range_end": base64.b64encode(end).decode(),
        }
        self.control("auth/role/add", name="mine")
        self.control("auth/role/grant", name="mine", perm={"permType": permission, **keys})
        self.control("auth/role/add", name="root")
        for name, role in (("root", "root"), (user, "mine")):
            self.control("auth/user/add", name=name, password=password)
            self.control("auth/user/grant", user=name, role=role)
        self.control("auth/enable")

    def stop(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()
