"""Lets the server move queued steps from a busy worker to one with a free slot.

The server first reserves the free slot, and then *recalls* the invocation. A recall asks the busy
worker to end the current attempt.
"""

import asyncio
from collections.abc import Callable, Mapping

import msgspec

from perdure.proto.worker_slots import decode_reservation
from perdure.sdk.runtime.live_steps import LiveSteps
from perdure.sdk.runtime.slots import HandlerSlots
from perdure.sdk.steps.current_step import lock
from perdure.web.exchange import Exchange

# A reservation expires after this long, unless the attempt is still replaying its journal.
RESERVATION_MS = 3_000


class Reservations:
    """Holds slots for invocations that the server is moving to this worker.

    A reservation expires after ``RESERVATION_MS``, unless its invocation is still replaying.

    Args:
        handlers: Maps each ``Service/handler`` name to that handler's slots.
        is_replaying: Returns whether this worker is replaying the invocation with a given ID.
    """

    def __init__(
        self, handlers: Mapping[str, HandlerSlots], is_replaying: Callable[[bytes], bool]
    ) -> None:
        self._handlers = handlers
        self._is_replaying = is_replaying
        self._held: dict[bytes, tuple[HandlerSlots, asyncio.TimerHandle]] = {}

    def on_request(self, exchange: Exchange) -> None:
        try:
            reservation = decode_reservation(exchange.body)
        except msgspec.DecodeError as error:
            exchange.respond(400, [], str(error).encode())
            return
        self.release(reservation.invocation)
        slots = self._handlers.get(reservation.handler)
        if slots is None or not slots.reserve(reservation.invocation):
            exchange.respond(409, [], b"")
            return
        self._release_later(reservation.invocation, slots)
        exchange.respond(200, [], b"")

    def release(self, invocation: bytes) -> None:
        if (held := self._held.pop(invocation, None)) is not None:
            slots, timer = held
            timer.cancel()
            slots.cancel_reservation(invocation)

    def _release_later(self, invocation: bytes, slots: HandlerSlots) -> None:
        loop = asyncio.get_running_loop()
        timer = loop.call_later(RESERVATION_MS / 1000, self._expire, invocation, slots)
        self._held[invocation] = slots, timer

    def _expire(self, invocation: bytes, slots: HandlerSlots) -> None:
        if invocation in slots.reserved and self._is_replaying(invocation):
            self._release_later(invocation, slots)
        else:
            self.release(invocation)


def recall(live: LiveSteps | None) -> bool:
    """Ends an attempt so that the server can move the invocation to another worker.

    This is only possible while every unfinished step is still waiting for a slot or a thread.
    Returns whether the attempt was ended.
    """
    if live is None or live.attempt is None or not live.attempt.can_be_recalled:
        return False
    steps = [*live.steps.values()]
    with lock:  # stops a thread from starting a step between the check and the withdrawal
        if not steps or not all(step.is_queued for step in steps):
            return False
        for step in steps:
            step.withdraw()
    live.attempt.end_recalled()
    return True
