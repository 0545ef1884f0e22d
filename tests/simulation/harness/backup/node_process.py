"""One run of a whole node on a real data directory, with simulated time, threads and store."""

import asyncio
import random
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from tests.simulation.harness.backup.destination import BlockingPool, Destination, SlowStore
from tests.simulation.harness.backup.history import History, State
from tests.simulation.harness.environment.loop import OrderedLoop
from tests.simulation.harness.environment.ports import SimClock, SimExecutor
from tests.simulation.harness.environment.step_threads import StepThreads
from tests.simulation.harness.product.manifests import restarted
from tests.simulation.harness.product.single_node import OrderedSet

from perdure import App, Client
from perdure.admin.metrics.listener_statistics import Listener
from perdure.embed.embedded_node import EmbeddedNode
from perdure.node import node_storage
from perdure.node.config.model import Config
from perdure.node.partition.processor import Processor
from perdure.node.runtime import snapshot_setup
from perdure.node.snapshots.continuous.continuous_backup import ContinuousBackup
from perdure.node.snapshots.formats.saved_registers import registers_to_save
from perdure.sdk.client import async_client, transport
from perdure.sdk.serving.endpoint import Endpoint
from perdure.sdk.steps import running
from perdure.server.host_process import HostProcess
from perdure.storage.wal import WalSizes
from perdure.web.in_process import InProcessServer

_WAL_SIZES = WalSizes(
    first_file=128 * 1024, file=128 * 1024, small_file=128 * 1024, free_min=4096, reserve=8192
)
_apply = Processor._apply


class NodeProcess:
    """A node that starts at the virtual second ``time``, and adds its states to ``history``."""

    def __init__(
        self, dice: random.Random, destination: Destination, history: History, time: float
    ) -> None:
        self.loop = OrderedLoop(0)
        self.loop._now = time
        self.clock = SimClock(self.loop, dice.choice((0, 0, -20_000, 5_000)))
        self.store = SlowStore(destination, dice, self.loop)
        destination.bucket.now_ms = self.clock.now_ms
        self._started = asyncio.Event()
        self._dice = dice
        self._history = history
        self._executors: list[SimExecutor] = []
        self._threads = StepThreads()
        self._is_watching = self._is_running = False
        self.can_block = True

    def avoid_threads(self) -> None:
        """Runs each job's requests without pauses in between, which is much faster."""
        self.can_block, self.store.latency_s_max = False, 0

    def run(self, main: Coroutine[Any, Any, None]) -> None:
        """Runs ``main``, and then kills the process if the node hasn't been stopped."""
        with self.running():
            self.loop.run_until_complete(main)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Like ``run``, but the caller drives the loop, and may run another node in between."""
        with (
            patch.object(snapshot_setup, "_open_destination", lambda *_: self.store),
            patch.object(snapshot_setup, "PoolExecutor", self._make_pool),
            patch.object(node_storage, "PoolExecutor", self._make_thread),
            patch.object(async_client, "SystemClock", lambda: self.clock),
            patch.object(transport, "SystemClock", lambda: self.clock),
            patch.multiple(running, unfinished=OrderedSet(), executing=OrderedSet()),
            patch.object(Processor, "_apply", lambda *arguments: self._apply(*arguments)),
        ):
            try:
                yield
                for failure in filter(None, (self._node.supervisor.failure, *self.loop.failures)):
                    raise failure
            finally:
                self._kill()

    async def start(self, config: Config, app: App) -> None:
        endpoint = Endpoint(restarted(app), self.clock)
        endpoint._attempts = OrderedSet()
        host = HostProcess(self.clock, self._make_thread, wal_sizes=_WAL_SIZES)
        services = InProcessServer(endpoint, endpoint.on_head)
        self._node = EmbeddedNode(config, services, host_process=host)
        await self._node.start()
        self._is_running = True
        self.components = self._node.node.components
        self.backup: ContinuousBackup | None = self.components.snapshots._backup
        self.client = self._node.connect(Listener.INGRESS)
        self.admin = self.client._admin_client = self._node.connect(Listener.ADMIN)
        self._started.set()

    async def connect(self) -> Client:
        """Waits for the node to start, because it may resume steps before then."""
        await self._started.wait()
        return self.client

    async def stop(self) -> None:
        await self._node.stop()
        self._is_running = False

    def _kill(self) -> None:
        self.store.disconnect()
        for executor in self._executors:
            executor.kill()
        self._threads.close()
        self.loop.discard()
        if self._is_running:  # Release the file descriptors, without flushing anything.
            self.components.runtime._recovery.close()
            self._node.node._startup._storage.close()

    def _make_thread(self, *_: object) -> SimExecutor:
        self._executors.append(SimExecutor(self._dice, self._dice.choice((1, 20))))
        return self._executors[-1]

    def _make_pool(self, _: str, thread_count: int) -> BlockingPool | SimExecutor:
        if not self.can_block:
            return self._make_thread()
        return BlockingPool(self._threads, thread_count)

    def _apply(self, *arguments: Any) -> Any:
        result = _apply(*arguments)
        self._record_state()
        return result

    def _record_state(self, changed_register: str = "") -> None:
        runtime = self._node.node._startup._runtime
        metadata = runtime._ports.metadata
        if changed_register or not self._is_watching:
            self._registers = registers_to_save(metadata.current())
        if not self._is_watching:
            self._is_watching = True
            metadata.watch("", self._record_state)
        lsns = tuple(each.processor.store.applied_lsn for each in runtime.partitions)
        state = State(runtime.identity.fingerprint.hex(), lsns, self._registers)
        self._history.add(state, self.loop.time())
