"""The interface through which the player reaches the system under test."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from contextvars import ContextVar
from typing import Any, Protocol, TypeVar

from perdure import App, Client, PayloadCodec
from perdure.core.clock import Clock
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.config.model import RetentionConfig

T = TypeVar("T")

HOST = ContextVar[str]("host")
"""In the context of an app, the host of its workers. By default, each worker has its own."""

MISSING_HOST_TIMEOUT_MS = 20_000


class Backend(Protocol):
    """A perdure installation with its workers, in virtual time.

    After ``disrupt``, requests may be slow or fail with an unknown outcome, and steps may repeat.
    """

    latency_s: float
    """The longest that a message between a handler and the server takes without faults."""

    new_name: str
    """If set, workers start under this program name and with ``--replace``, as after a rename."""

    @property
    def clock(self) -> Clock: ...

    @property
    def has_faults(self) -> bool:
        """Whether a fault has occurred without ``disrupt``, such as a change of leader."""
        ...

    @property
    def fault_count(self) -> int:
        """How many faults have made ``has_faults`` true."""
        ...

    @property
    def thaws_ms(self) -> Sequence[int]:
        """The times at which a frozen worker continued, according to ``clock.now_ms()``."""
        ...

    @property
    def is_on_old_version(self) -> bool:
        """Whether some partitions have yet to switch to the current apply version."""
        ...

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Runs a coroutine on the virtual event loop, and cleans up afterwards."""
        ...

    def set_retention(self, retention: RetentionConfig) -> None:
        """Replaces the retention settings. This must precede ``start``."""

    async def skip_time(self, seconds: int) -> None:
        """Moves every wall clock forward, which is far cheaper than waiting for days."""

    async def start(self, app: App, version: str = ...) -> None:
        """Starts the servers, and workers for the first version of the program."""

    async def deploy(self, app: App, version: str) -> None:
        """Replaces the workers. The version may be the current one."""

    async def run_beside(self, app: App, version: str, meanwhile: Awaitable[None]) -> None:
        """Runs a worker of another version beside the current ones, until ``meanwhile`` ends."""

    def kill_workers(self) -> None:
        """Kills the current workers. A ``deploy`` of another version must follow."""

    async def stop_workers(self, seconds: float) -> None:
        """Stops the current workers gracefully, and starts them again after a while."""

    async def occupy_workers(self, seconds: float) -> None:
        """Keeps the current workers from offering any slots for a while."""

    async def add_worker(self, app: App) -> None:
        """Starts another worker for the current version. Only ``stop`` may follow."""

    async def add_temporary_worker(self, app: App, seconds: float) -> None:
        """Starts another worker for the current version, and stops it gracefully after a while."""

    def client(self, codec: PayloadCodec | None = None) -> Client:
        """Returns a client with admin access, which remains usable after faults."""
        ...

    async def admin(self, method: str, path: str, body: Any = None) -> tuple[int, Any]:
        """Sends a request to the admin API, and returns the status and the decoded JSON."""
        ...

    async def disrupt(self) -> None:
        """Injects one fault."""

    async def heal(self) -> None:
        """Ends all faults."""

    def stores(self) -> Iterable[PartitionStore]:
        """Returns the tables of all partitions."""
        ...

    async def stop(self) -> None: ...


BackendFactory = Callable[[random.Random, int], Backend]
"""Creates a backend from a source of randomness and the default retention in seconds."""


async def withhold_slots(apps: Sequence[App], seconds: float) -> None:
    """Makes workers as busy as if long steps had taken all their slots."""
    for app in apps:
        app.slots.total.size = 0
    await asyncio.sleep(seconds)
    for app in apps:
        app.slots.total.size = None
        app.slots.hand_over()
        if app.slots.on_release is not None:
            app.context.copy().run(app.slots.on_release)
