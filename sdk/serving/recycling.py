"""Replaces a worker process once it reaches ``--max-invocations`` or ``--max-memory``."""

import asyncio

from perdure.core.limits import MIB
from perdure.core.processes.memory import resident_bytes
from perdure.core.processes.supervisor_link import request_replacement
from perdure.core.processes.worker_options import WorkerOptions
from perdure.sdk.serving.base_app import BaseApp
from perdure.sdk.serving.endpoint import Endpoint
from perdure.web.exchange import Exchange

# How often a worker compares its memory with the limit.
HANDLER_MEMORY_CHECK_MS = 1_000


class RecyclingEndpoint(Endpoint):
    """An endpoint that enforces ``--max-invocations`` and ``--max-memory``.

    When either limit is reached, the endpoint requests a replacement for this worker process.
    """

    def __init__(self, app: BaseApp, options: WorkerOptions, streams_max: int | None) -> None:
        super().__init__(app, streams_max=streams_max)
        self._worker_options = options
        self._invocation_count = 0

    def on_head(self, exchange: Exchange) -> None:
        if "/invoke/" in exchange.target:
            self._invocation_count += 1
            if self._invocation_count == self._worker_options.invocations_max:
                request_replacement(f"it has reached --max-invocations={self._invocation_count}")
            # Memory checks start with the first invocation, so that a program that exceeds the
            # limit on startup isn't recycled over and over while idle.
            if self._invocation_count == 1 and self._worker_options.memory_bytes_max is not None:
                self._check_memory(self._worker_options.memory_bytes_max)
        super().on_head(exchange)

    def _check_memory(self, bytes_max: int) -> None:
        if (used := resident_bytes()) > bytes_max:
            request_replacement(f"it uses {used // MIB} MiB, which exceeds --max-memory")
        else:
            delay_s = HANDLER_MEMORY_CHECK_MS / 1000
            asyncio.get_running_loop().call_later(delay_s, self._check_memory, bytes_max)
