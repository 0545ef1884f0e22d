"""Polls the status of a node's workers, so that their problems can be reported.

Status requests deliberately have no timeout. Each timeout would reset an HTTP/2 stream, and on a
busy worker these resets would accumulate until the connection was closed.

Instead, a request is cancelled when the worker stops responding to pings. If the request stayed
open, the node couldn't disconnect a frozen worker that is otherwise idle.
"""

import asyncio
import os
import socket
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import msgspec

from perdure.cluster.protocol.clock_comparison import CLOCK_ERROR_MS_MAX
from perdure.core.clock import Clock
from perdure.core.limits import KIB
from perdure.node.registry.catalogue import locate
from perdure.node.registry.model import Deployment
from perdure.node.registry.registry_store import RegistryStore
from perdure.node.workers.connections import WorkerInfo
from perdure.proto.worker_slots import STATUS_PATH, WorkerStatus, decode_status
from perdure.web.buffered_response import WholeResponse, fetch
from perdure.web.connection_pool import HttpClient
from perdure.web.request_stream import Origin

# The polling interval, and the maximum size of a worker's response.
WORKER_STATUS_MS = 5_000
WORKER_STATUS_BYTES_MAX = 64 * KIB


class StatusResponse(msgspec.Struct, frozen=True):
    """A worker's latest response to a status request.

    ``status`` is None if the response was an error or couldn't be decoded.
    """

    requested_at_ms: int
    at_ms: int
    status: WorkerStatus | None

    @property
    def clock_ahead_ms(self) -> int:
        """How far the worker's clock is certain to be ahead (positive) or behind (negative).

        The worker read its clock at some point between the request and the response, so a delay in
        either direction doesn't count. This is 0 if the worker didn't report its time.
        """
        if self.status is None or (now_ms := self.status.now_ms) is None:
            return 0
        earliest_ms, latest_ms = sorted((self.requested_at_ms, self.at_ms))  # clocks can go back
        return now_ms - min(max(now_ms, earliest_ms), latest_ms)


class WorkerWatch:
    """Polls workers, and stores the latest response from each.

    Args:
        connected: Returns the workers that run in other processes.
        unresponsive: Returns the workers that aren't responding to pings.
        clock: The cluster's clock, so that workers aren't blamed for this machine's wrong clock.
        zone: This node's zone, if it has one.
    """

    def __init__(
        self,
        connected: Callable[[], list[WorkerInfo]],
        unresponsive: Callable[[], list[WorkerInfo]],
        registry: RegistryStore,
        client: HttpClient,
        clock: Clock,
        zone: str = "",
    ) -> None:
        self.zone = zone
        self.responses: dict[str, StatusResponse] = {}
        self.on_poll: Callable[[], None] = lambda: None
        self._connected = connected
        self._unresponsive = unresponsive
        self._registry = registry
        self._client = client
        self._clock = clock
        self._started_at_ms = clock.now_ms()
        self._requests: dict[str, asyncio.Task[bool]] = {}
        self._is_running = False

    def workers(self) -> list[WorkerInfo]:
        """Returns all workers. In-process services appear as one worker with an empty ID."""
        deployments = self._registry.registry.deployments
        processes = [each for each in self._connected() if each.deployment in deployments]
        for deployment in deployments.values():
            if self._client.is_in_process(_origin_of(deployment)):
                own = WorkerInfo(
                    id="",
                    machine=socket.gethostname(),
                    pid=os.getpid(),
                    deployment=deployment.id,
                    caller="",
                    since_ms=self._started_at_ms,
                )
                return [own, *processes]
        return processes

    def statuses(self) -> list[tuple[WorkerInfo, WorkerStatus]]:
        """Returns the latest status of each worker that has reported one."""
        responses = ((each, self.responses.get(each.id)) for each in self.workers())
        return [
            (each, response.status) for each, response in responses if response and response.status
        ]

    def wrong_clocks(self) -> list[tuple[WorkerInfo, int]]:
        """Returns each worker whose clock is wrong, with its ``clock_ahead_ms``."""
        responses = ((each, self.responses.get(each.id)) for each in self.workers())
        return [
            (each, response.clock_ahead_ms)
            for each, response in responses
            if response and abs(response.clock_ahead_ms) > CLOCK_ERROR_MS_MAX
        ]

    def on_connection(self, id: str) -> None:
        """Polls a new worker immediately, so that a check after a deploy finds its problems."""
        if self._is_running and id not in self._requests:
            for worker in self.workers():
                if worker.id == id and not worker.is_draining:
                    self.request_status(worker)

    def request_status(self, worker: WorkerInfo) -> "asyncio.Task[bool]":
        """Asks a worker for its status in the background, unless a request is already in flight.

        Returns the request's task, whose result is True if the worker responded. The response
        itself is stored in ``responses``.
        """
        request = self._requests.get(worker.id)
        if request is None or request.done():
            origin = _origin_of(self._registry.registry.deployments[worker.deployment])
            request = asyncio.create_task(self._fetch(worker.id, origin), name="workers.status")
            self._requests[worker.id] = request
        return request

    async def run(self) -> None:
        """Polls the workers until cancelled."""
        self._is_running = True
        try:
            while True:
                await asyncio.sleep(WORKER_STATUS_MS / 1000)
                self.on_poll()
                workers = self.workers()
                for gone in self._requests.keys() - {each.id for each in workers}:
                    self._requests.pop(gone).cancel()
                    self.responses.pop(gone, None)
                frozen = {each.id for each in self._unresponsive()}
                for worker in workers:
                    if worker.id not in frozen:
                        self.request_status(worker)
                    elif worker.id in self._requests:
                        self._requests[worker.id].cancel()
        finally:
            self._is_running = False
            for request in self._requests.values():
                request.cancel()

    async def _fetch(self, id: str, origin: Origin) -> bool:
        send = partial(self._client.open, origin, "GET", STATUS_PATH, [], worker_id=id)
        sent_at_ms = self._clock.now_ms()
        response = await fetch(send, b"", WORKER_STATUS_BYTES_MAX)
        if not isinstance(response, WholeResponse):
            return False
        status = None
        if response.status == 200:
            with suppress(msgspec.DecodeError):
                status = decode_status(response.body)
        self.responses[id] = StatusResponse(sent_at_ms, self._clock.now_ms(), status)
        return True


def _origin_of(deployment: Deployment) -> Origin:
    return locate(deployment.uri, deployment.http_version)[0]
