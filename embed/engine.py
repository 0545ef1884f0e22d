"""The embedded engine, which runs in the same process as its services.

``Embedded`` is a ``Client`` that talks to its own engine over in-memory connections. The process
belongs to the host application, so the engine doesn't install signal handlers, configure logging or
tune the garbage collector.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from os import PathLike
from pathlib import Path
from socket import socket
from types import TracebackType
from typing import Any, Self

from msgspec.structs import replace

from perdure.admin.metrics.listener_statistics import Listener
from perdure.core.errors import DataDirectoryLocked
from perdure.core.processes.own_server import set_own_server
from perdure.embed.embedded_node import URL, EmbeddedNode
from perdure.embed.environment import check_environment, with_recorded_credentials
from perdure.embed.thread_runner import ThreadRunner
from perdure.node.config.model import AdminConfig, Config, IngressConfig
from perdure.node.config.modes import Risk
from perdure.node.config.values import parse_address
from perdure.sdk.api.resources import close_resources_of_test, find_prepared_stopper
from perdure.sdk.client.async_client import Client
from perdure.sdk.client.sync_client import SyncClient
from perdure.sdk.errors import Unreachable
from perdure.sdk.serving.app import App
from perdure.sdk.serving.endpoint import Endpoint
from perdure.sdk.serving.loaded_code import check_may_serve
from perdure.sdk.steps.django_tests import check_data_directory, embedded_urls
from perdure.sdk.steps.step_loops import step_loops
from perdure.server.first_start import has_data
from perdure.server.host_process import HostProcess
from perdure.server.port_addresses import find_addresses
from perdure.storage.memory import MemoryStorage
from perdure.web.buffered_response import WholeResponse
from perdure.web.in_process import InProcessServer

_ADVICE = (
    "Only one process can use the data directory. To call its services from other processes, "
    "start it with ingress=... and use perdure.Client. A web server with several processes needs "
    "a separate `perdure server`"
)
_CALLS_END_MS = 100
"""How long ``stop`` waits for open calls. Callers that are still waiting are asked to retry."""


class Embedded(Client):
    """Runs the engine and your services inside this process, with no separate server.

        async with Embedded("data", shop, Stock) as engine:
            print(await engine.call(buy, "tea", "4242"))

    It has all the methods of ``Client``. In synchronous code, use a plain ``with`` block, which
    runs the engine in a background thread and gives you a ``SyncClient``.

    Server settings in environment variables aren't applied. They cause a warning, or raise
    ``InvalidConfiguration`` if ignoring them would lose data or leave a port unprotected.

    Args:
        folder: The data directory, which only one process can use at a time. Pass None to keep all
            data in memory.
        services: The services, objects and workflows to serve, or a single ``App``. Defaults to
            everything that the program has declared.
        ingress: An address such as ``"127.0.0.1:8080"`` on which other programs can call your
            handlers. By default, no port is opened. On a network address, callers need an API key.
            To create one with ``perdure auth create``, also pass ``admin="127.0.0.1:9070"``.
        admin: An address for the admin API, which the command line needs. By default, no port is
            opened.
        recorded_credentials: The credential headers that handlers need to read, such as
            ``["authorization"]``. They are stored in the data directory. By default, none are.
        on_failure: An optional callback that receives the exception if the engine fails, for
            example because of a disk error. After a failure, calls raise ``Unreachable``.

    Attributes:
        ingress_url: The URL of the ingress once it is listening, or an empty string.
        admin_url: The URL of the admin API once it is listening, or an empty string.
        failure: The exception with which the engine failed, or None.
    """

    _reads_settings = False

    def __init__(
        self,
        folder: str | PathLike[str] | None,
        *services: Any,
        ingress: str | None = None,
        admin: str | None = None,
        recorded_credentials: Sequence[str] = (),
        on_failure: Callable[[BaseException], None] | None = None,
    ) -> None:
        app = services[0] if services and isinstance(services[0], App) else App(*services)
        super().__init__(URL, codec=app.payloads)
        self.on_failure = on_failure
        ports = {Listener.INGRESS: ingress, Listener.ADMIN: admin}
        enabled = frozenset(name for name, address in ports.items() if address is not None)
        app._remember_sources()
        self._endpoint = Endpoint(app)
        self._endpoint.is_worker = self._endpoint.is_embedded = True
        config = self._configure(folder, ingress, admin)
        if recorded_credentials:
            config = with_recorded_credentials(config, recorded_credentials)
        self._engine = EmbeddedNode(
            replace(config, shutdown_timeout_ms=_CALLS_END_MS),
            InProcessServer(self._endpoint, self._endpoint.on_head),
            enabled,
            HostProcess(
                storage=MemoryStorage() if folder is None else None,
                reads_settings=self._reads_settings,
            ),
            source=app._origin.source,
        )
        self._shared: dict[Listener, socket] = {}  # ports that outlive this process
        self._is_running = False
        self._watcher: asyncio.Task[None] | None = None
        self._thread: ThreadRunner | None = None
        self._needs_step_thread = app.has_blocking_requests
        self._step_thread: ThreadRunner | None = None
        self.failure: BaseException | None = None
        self.ingress_url = self.admin_url = ""  # set by `start`, if these ports are open

    def __enter__(self) -> SyncClient:
        self._thread = ThreadRunner("perdure-engine")
        try:
            self._thread.run(self.start())
        except BaseException:
            self._thread.close()
            raise
        return SyncClient(client=self, runner=self._thread)

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        assert self._thread is not None
        self._thread.run(self.stop())
        self._thread.close()

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.stop()

    async def start(self) -> None:
        """Starts the engine and resumes in-flight invocations. ``async with`` calls this for you.

        Raises:
            PerdureError: The data directory can't be used, for example because another process has
                locked it.
        """
        check_may_serve()
        for name, bound in self._shared.items():
            await self._engine.share(name, bound)
        # This must come first, because the engine resumes steps as soon as it starts.
        if self._needs_step_thread:
            self._step_thread = ThreadRunner("perdure-async-steps")
            step_loops[asyncio.get_running_loop()] = self._step_thread.loop
        try:
            ready = await self._engine.start()
        except BaseException as error:
            await self._close_step_thread()
            if isinstance(error, DataDirectoryLocked):
                raise DataDirectoryLocked(f"{error.message}. {_ADVICE}") from None
            raise
        self.ingress_url = ready.ingress_url.rstrip("/")
        self.admin_url = ready.admin_url.rstrip("/")
        embedded_urls[self] = [url for url in (self.ingress_url, self.admin_url) if url]
        self._http = self._engine.open_http(Listener.INGRESS)
        self._is_running = True
        self._watcher = asyncio.create_task(self._watch())

    async def stop(self) -> None:
        """Stops the engine. In-flight invocations resume the next time it starts."""
        if self._watcher is not None:
            self._watcher.cancel()
        if self._is_running:
            self._is_running = False
            await self._engine.suspend_idle()
            await self._engine.stop()
            await self._endpoint.aclose(0)
        await self._close_step_thread()
        if stop_prepared := find_prepared_stopper():
            await asyncio.to_thread(stop_prepared)
        embedded_urls.pop(self, None)
        close_resources_of_test()
        self.close()

    async def _close_step_thread(self) -> None:
        thread, self._step_thread = self._step_thread, None
        if thread is not None:
            step_loops.pop(asyncio.get_running_loop(), None)
            await asyncio.to_thread(thread.close)

    async def wait_failed(self) -> BaseException:
        """Waits until the engine has failed, and returns the reason."""
        return await self._engine.supervisor.wait_failed()

    async def fetch(
        self,
        method: str,
        path: str,
        body: bytes,
        headers: Mapping[str, str],
        *,
        may_repeat: bool = True,
        wait_s: float | None = 0,
        limit_s: float | None = None,
    ) -> WholeResponse:
        """Sends a request to the ingress.

        Raises:
            TerminalError: The handler failed, or the engine rejected the request.
            Unreachable: The engine isn't running.
        """
        self._check_running()
        return await super().fetch(
            method, path, body, headers, may_repeat=may_repeat, wait_s=wait_s, limit_s=limit_s
        )

    def _admin(self) -> Client:
        self._check_running()
        return super()._admin()

    def _connect_admin(self, kind: type[Client] | None = None) -> Client:
        return self._engine.connect(Listener.ADMIN)

    def _check_running(self) -> None:
        if not self._is_running:
            reason = f"has failed: {self.failure}" if self.failure else ("is not running")
            raise Unreachable(f"the embedded engine {reason}")

    async def _watch(self) -> None:
        """Waits for the engine to fail, then calls ``on_failure`` and shuts the engine down."""
        self.failure = await self.wait_failed()
        self._is_running = False
        try:
            if self.on_failure is not None:
                self.on_failure(self.failure)
        finally:
            await self._engine.abandon()

    def _configure(
        self, folder: str | PathLike[str] | None, ingress: str | None, admin: str | None
    ) -> Config:
        if folder is not None:
            check_data_directory(folder)
        config = Config() if folder is None else Config(base_dir=Path(folder))
        exposure = Risk.NONE if folder is None or has_data(config) else Risk.DATA
        if ingress is not None:
            config = replace(config, ingress=IngressConfig(bind_address=parse_address(ingress)))
            exposure |= Risk.INGRESS
        if admin is not None:
            config = replace(config, admin=AdminConfig(bind_address=parse_address(admin)))
            exposure |= Risk.ADMIN
        check_environment(exposure)
        return config


class ConfiguredEngine(Embedded):
    """The embedded engine that ``perdure dev`` runs.

    Unlike ``Embedded``, it takes a complete ``Config``, and always opens the ingress and admin
    ports.
    """

    _reads_settings = True

    def __init__(self, config: Config, app: App) -> None:
        self._config = config
        app.inspection = app.inspection or "open"
        ingress, admin = config.ingress.bind_address, config.admin.bind_address
        super().__init__(config.base_dir, app, ingress=str(ingress), admin=str(admin))

    def _configure(
        self, folder: str | PathLike[str] | None, ingress: str | None, admin: str | None
    ) -> Config:
        return self._config

    async def start(self) -> None:
        """Starts the engine, and makes it this process's own server."""
        ports = {name: bound.getsockname()[1] for name, bound in self._shared.items()}
        set_own_server(find_addresses(self._config, ports))  # Steps resume during the start.
        await super().start()
        set_own_server(self._engine.addresses)

    async def store_hash_seed(self) -> None:
        """Saves Python's current hash seed in the data directory, unless one is already saved."""
        await self._engine.node.programs.hash_seed.load()
