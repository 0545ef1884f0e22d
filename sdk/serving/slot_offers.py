"""Responds to servers that ask a worker for its free slots or its status."""

import asyncio
from collections import Counter
from collections.abc import Mapping

import msgspec

from perdure.core.limits import SLOTS_POLL_MS, STEP_LASTING_MS
from perdure.proto.worker_slots import (
    HAS_STEPS_PREFIX,
    ServiceSlots,
    WorkerStatus,
    decode_wanted,
    encode,
)
from perdure.sdk.runtime.live_steps import LiveStep, Registry
from perdure.sdk.runtime.slots import HandlerSlots, Limit, Slots
from perdure.web.exchange import Exchange

# How long a worker lets new attempts start their steps before it counts its free slots.
SLOTS_SETTLE_MS = 10


class SlotOffers:
    """Tells waiting servers when this worker has a free slot.

    Servers wait by sending long-poll requests. The requests are answered one at a time, with a
    short delay before each. The delay lets newly arrived attempts start their steps, so that the
    same slot isn't offered twice.

    Steps that the worker retries itself could keep it full forever. For each such retry, it
    therefore accepts one attempt from a waiting server, whose step then queues in the worker.

    ``handlers`` maps each ``Service/handler`` name to that handler's slots.
    """

    def __init__(self, slots: Slots, handlers: Mapping[str, HandlerSlots]) -> None:
        self._slots = slots
        self._handlers = handlers
        self._requests: dict[Exchange, tuple[list[HandlerSlots], asyncio.TimerHandle]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._retries = Counter[Limit]()  # since the last answer to a waiting server

    def on_request(self, exchange: Exchange) -> None:
        try:
            names = decode_wanted(exchange.body)
        except msgspec.DecodeError as error:
            exchange.respond(400, [], str(error).encode())
            return
        for name in names:
            if name.startswith(HAS_STEPS_PREFIX) and name[1:] in self._handlers:
                self._handlers[name[1:]].has_steps_elsewhere = True
        wanted = [self._handlers[name] for name in names if name in self._handlers]
        if not wanted:
            self._respond(exchange)
            return
        loop = asyncio.get_running_loop()
        timeout = loop.call_later(SLOTS_POLL_MS / 1000, self._answer, exchange)
        self._requests[exchange] = wanted, timeout
        self._slots.on_release, self._slots.on_retry = self._check_soon, self._on_retry
        self._check_soon()

    def answer_all(self) -> None:
        for exchange in [*self._requests]:
            self._answer(exchange)

    def _on_retry(self, limits: list[Limit]) -> None:
        self._retries.update(limits)
        self._check_soon()

    def _offer(self, handler: HandlerSlots) -> int:
        return handler.free or -handler.count_competing(self._retries)

    def _check_soon(self) -> None:
        if self._timer is None and self._requests:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(SLOTS_SETTLE_MS / 1000, self._check)

    def _check(self) -> None:
        self._timer = None
        for exchange, (wanted, _) in self._requests.items():
            if any(map(self._offer, wanted)):
                self._answer(exchange)
                self._check_soon()
                return

    def _answer(self, exchange: Exchange) -> None:
        _, timeout = self._requests.pop(exchange)
        timeout.cancel()
        if not self._requests:
            self._slots.on_release = self._slots.on_retry = None
        self._respond(exchange)
        self._retries.clear()

    def _respond(self, exchange: Exchange) -> None:
        free = {name: self._offer(handler) for name, handler in self._handlers.items()}
        exchange.respond(200, [], encode(free))


def read_status(slots: Slots, registry: Registry, is_draining: bool, now_ms: int) -> WorkerStatus:
    steps = (step for live in registry.values() for step in [*live.steps.values(), *live.stopping])
    running = [step for step in steps if step.is_running and step.awaited_limit is None]
    oldest = min(running, key=_running_since_ms, default=None)
    lasting = [step for step in running if now_ms - _running_since_ms(step) >= STEP_LASTING_MS]
    held = Counter(limit for step in lasting for limit in step.blocked_limits)
    blocked = {limit for limit in held if limit.size is not None and held[limit] >= limit.size}
    total, threads = slots.total, slots.threads
    without_thread = max(threads.running - (threads.size or 0), 0)
    running_count = max(total.running - without_thread, 0)
    full_defaults = {name: limit for name, limit in slots.defaults.items() if limit.is_full}
    return WorkerStatus(
        running_steps=running_count,
        waiting_steps=len(slots.waiting) + without_thread,
        concurrency=total.size,
        oldest_step=oldest.name if oldest else "",
        oldest_invocation=oldest.invocation_id if oldest else "",
        oldest_since_ms=_running_since_ms(oldest) if oldest else 0,
        is_draining=is_draining,
        services={
            name: ServiceSlots(limit.running, limit.size)
            for name, limit in (slots.services | full_defaults).items()
            if limit.size is not None
        },
        abandoned_steps=sorted(+slots.abandoned),
        blocked_limits=sorted(map(str, blocked)),
        blocking_steps=sorted({step.name for step in lasting if blocked & {*step.blocked_limits}}),
        now_ms=now_ms,
    )


def _running_since_ms(step: LiveStep) -> int:
    return step.slot_taken_at_ms or step.started_at_ms
