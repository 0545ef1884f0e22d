"""A node's partitions in one process, with the real ingress in front and a deployment behind.

Log and tables are in a temporary directory, sockets are on loopback.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import uvloop
from tests.node.ingress.client import Client
from tests.node.ingress.endpoint import DEADLINE_SECONDS, Endpoint
from tests.node.ingress.services import make_registry

from perdure.access.authenticator import Authenticator, compile_access
from perdure.access.recorded_headers import RecordedHeaders
from perdure.access.register import Access, AuthMode, Port
from perdure.cluster.metadata.file_store import FileMetadata
from perdure.core.clock import SystemClock
from perdure.core.entropy import SystemEntropy
from perdure.core.executor import SingleThreadExecutor
from perdure.core.ids import PartitionId
from perdure.node.bootstrap.node_identity import establish_identity
from perdure.node.ingress.application import IngressApplication, IngressOptions
from perdure.node.ingress.node_health import NodeHealth
from perdure.node.registry.catalogue import Catalogue, Defaults, Route
from perdure.node.registry.model import Registry
from perdure.node.runtime.interfaces import RuntimeOptions, RuntimePorts
from perdure.node.runtime.single_node_runtime import SingleNodeRuntime
from perdure.node.streams.partition_streams import StreamLimits
from perdure.node.streams.stream_access import StreamAccess
from perdure.storage.disk import OsDisk
from perdure.storage.kv_store import KeyValueStore
from perdure.storage.lmdb_store import LmdbStore
from perdure.storage.wal import WalSizes
from perdure.web.codec_interface import Headers
from perdure.web.codec_selection import make_client_codec, make_server_codec
from perdure.web.connection_pool import HttpClient
from perdure.web.request_stream import RequestStream, StreamListener
from perdure.web.server import Application, Exchange, HttpServer

T = TypeVar("T")

PARTITION_COUNT = 2
VERSIONS = ("HTTP/1.1", "HTTP/2.0")
MIB = 1024 * 1024
STREAM_BYTES_MAX = 64 * 1024


class Caller:
    """Opens the streams of attempts, as a node does."""

    def __init__(self, client: HttpClient) -> None:
        self._client = client

    def open(
        self, route: Route, path: str, headers: Headers, listener: StreamListener
    ) -> RequestStream:
        return self._client.open(route.origin, "POST", route.target(path), headers, listener)


class IngressHarness:
    """Partitions, ingress, a deployment, and a client for each HTTP version."""

    def __init__(self, folder: Path, options: IngressOptions) -> None:
        self._folder = folder
        self._options = options
        self._stack = AsyncExitStack()
        self.clients: dict[str, Client] = {}
        self.catalogue = Catalogue(Registry(), Defaults())
        self.access = Access()
        self.runtime: SingleNodeRuntime
        self.ingress: IngressApplication
        self.endpoint: Endpoint
        self.server: HttpServer
        self.port = 0

    async def open(self) -> None:
        """Starts the partitions, the ingress and the deployment."""
        self.endpoint = Endpoint()
        _, port = await self._listen(self.endpoint)
        self.set_registry(make_registry(f"http://127.0.0.1:{port}/"))
        self.runtime = await self._open_runtime()
        health = NodeHealth()
        health.mark_started()
        self.ingress = IngressApplication(
            self.runtime.gateway,
            lambda: self.catalogue,
            health,
            SystemClock(),
            SystemEntropy(),
            self._options,
            Authenticator(
                Port.INGRESS,
                AuthMode.AUTO,
                lambda: compile_access(self.access),
                SystemClock(),
                is_local=True,
            ),
            RecordedHeaders(),
            streams=StreamAccess(
                self.runtime.partitions,
                PARTITION_COUNT,
                SystemClock(),
                StreamLimits(bytes_max=STREAM_BYTES_MAX, drops_oldest=False),
            ),
        )
        self.server, self.port = await self._listen(self.ingress, self.ingress.on_head)
        for version in VERSIONS:
            client = self.clients[version] = Client(self.port, version)
            self._stack.callback(client.close)

    async def close(self) -> None:
        """Stops all parts, in reverse order."""
        await self._stack.aclose()

    def set_registry(self, registry: Registry) -> None:
        """Replaces the registry of the ingress."""
        self.catalogue = Catalogue(registry, Defaults())

    async def wait_until(self, is_true: Callable[[], bool]) -> None:
        """Runs the event loop until a condition holds."""
        async with asyncio.timeout(DEADLINE_SECONDS):
            while not is_true():  # noqa: ASYNC110 - a turn of the loop is what is waited for
                await asyncio.sleep(0)

    async def _listen(
        self, application: Application, on_head: Callable[[Exchange], None] | None = None
    ) -> tuple[HttpServer, int]:
        make_codec = partial(make_server_codec, "auto")
        server = HttpServer(application, make_codec, SystemClock(), on_head=on_head)
        port = await server.listen("127.0.0.1", 0)
        self._stack.push_async_callback(server.aclose, 0.0)
        return server, port

    async def _open_runtime(self) -> SingleNodeRuntime:
        disk = OsDisk(self._folder)
        metadata = FileMetadata(disk)
        entropy = SystemEntropy()
        identity = await establish_identity(
            disk, metadata, entropy, ("test", "one"), PARTITION_COUNT
        )
        client = HttpClient(partial(make_client_codec, "auto"), entropy)
        self._stack.callback(client.close)

        def open_env(partition: PartitionId) -> KeyValueStore:
            disk.make_folder(f"partitions/{partition}")
            return LmdbStore(self._folder / "partitions" / str(partition))

        def on_failure(failure: BaseException) -> None:
            raise failure

        ports = RuntimePorts(
            disk=disk,
            open_env=open_env,
            metadata=metadata,
            clock=SystemClock(),
            entropy=entropy,
            log_thread=SingleThreadExecutor("log"),
            housekeeping_thread=SingleThreadExecutor("housekeeping"),
            storage_thread=SingleThreadExecutor("storage"),
            caller=Caller(client),
            catalogue=lambda: self.catalogue,
            on_failure=on_failure,
            wal_sizes=WalSizes(first_file=64 * MIB, file=64 * MIB),
        )
        runtime = SingleNodeRuntime(identity, ports, RuntimeOptions(slots=100, software="test"))
        await runtime.open()
        self._stack.push_async_callback(runtime.close)
        return runtime


class ScenarioRunner:
    """Runs scenarios with a harness, on an event loop of its own."""

    def __init__(self, folder: Path, options: IngressOptions | None = None) -> None:
        self._runner = asyncio.Runner(loop_factory=uvloop.new_event_loop)
        self.harness = IngressHarness(folder, options or IngressOptions())
        self.run(self.harness.open())

    def run(self, scenario: Coroutine[Any, Any, T]) -> T:
        """Runs a scenario to its end."""
        return self._runner.run(scenario)

    def close(self) -> None:
        """Stops the harness and the event loop."""
        self.run(self.harness.close())
        self._runner.close()
