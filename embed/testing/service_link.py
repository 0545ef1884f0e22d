"""Fault injection between a test's services and its engine.

Messages from the services can be delayed, reordered or dropped. Each journal entry that a service
sends is a crash point, and an ``Interruption`` selects one of them. For a step, the crash happens
just before its result is recorded, so the step runs again even though it has already taken effect.
"""

import random
from collections.abc import Callable
from functools import partial

import msgspec

from perdure.proto.frames import HEADER_BYTES, MessageType, is_command
from perdure.web.codec_interface import Headers
from perdure.web.exchange import Application, Exchange
from perdure.web.in_process import ClientSide, InProcessServer
from perdure.web.request_stream import RequestStream, StreamListener


class Interruption(msgspec.Struct):
    """A crash or cancellation to inject into a test run.

    ``act`` is called when the run reaches crash point ``place``, counting from 1. If ``is_crash``
    is true, the journal entry at that point and all later ones never reach the engine.
    """

    place: int
    is_crash: bool
    act: Callable[[], None]
    has_happened: bool = False


class ServiceLink(InProcessServer):
    """Connects the engine to a test's services in-process, with optional fault injection.

    A non-zero ``seed`` shuffles the delivery order of messages from concurrent attempts.
    ``without_places`` is the path prefix of the fixture's own handlers. Their journal entries don't
    count as crash points.
    """

    def __init__(
        self,
        application: Application,
        on_head: Callable[[Exchange], None] | None,
        seed: int,
        without_places: str,
    ) -> None:
        super().__init__(application, on_head)
        self._without_places = without_places
        self._helpers = set[ClientSide]()  # open calls to the fixture's own handlers
        self.interruption: Interruption | None = None
        self.is_held = False  # while True, messages from services are held back
        self.on_call: Callable[[str], None] = lambda _: None  # receives each called handler's name
        self._dice = random.Random(seed) if seed else None
        self._held: dict[ClientSide, list[Callable[[], None]]] = {}
        self._place = 0
        self._is_down = False

    def open(
        self, method: str, target: str, headers: Headers, listener: StreamListener
    ) -> RequestStream:
        """Opens a request to the services.

        If the request invokes a handler, the ``on_call`` callback receives the handler's name.
        """
        _, is_call, handler = target.partition("/invoke/")
        if is_call:
            self.on_call(handler)
        stream = super().open(method, target, headers, listener)
        if handler.startswith(self._without_places) and stream in self._open:
            self._helpers.add(self._open[stream])
        return stream

    def pass_on(self, client: ClientSide, event: Callable[[], None], data: bytes = b"") -> None:
        """Forwards part of a service's response to the engine, unless it must be held or dropped.

        ``event`` is the callback that delivers the part. ``data`` contains the part's bytes, which
        are scanned for crash points.
        """
        if self._is_down:
            return
        if data and self.interruption is not None and client not in self._helpers:
            cut = self._find_place(data, self.interruption.is_crash)
            if cut is not None and self.interruption.is_crash:
                self._is_down = True
                event = partial(client.on_body, data[:cut])
        # Nothing may overtake the earlier parts of the same response.
        if self._dice is None and not self.is_held and client not in self._held:
            super().pass_on(client, event)
        else:
            self._held.setdefault(client, []).append(event)

    def release(self) -> bool:
        """Delivers one attempt's delayed messages to the engine.

        Returns False if no messages are waiting, or if the ``is_held`` flag blocks delivery.
        """
        if not self._held or self.is_held:
            return False
        waiting = [*self._held]
        client = waiting[0] if self._dice is None else self._dice.choice(waiting)
        for event in self._held.pop(client):
            event()
        return True

    def restart(self, application: Application, on_head: Callable[[Exchange], None] | None) -> None:
        """Drops all connections, as a worker crash would, and switches to a new application."""
        self.disconnect()
        self._held.clear()
        self._helpers.clear()
        self.application, self.on_head = application, on_head
        self._is_down = False

    def reach_place(self) -> bool:
        """Advances to the next crash point.

        If the interruption is planned for this point, triggers the interruption and returns True.
        """
        self._place += 1
        if self.interruption is None or self._place != self.interruption.place:
            return False
        self.interruption.has_happened = True
        self.interruption.act()
        return True

    def _find_place(self, data: bytes, is_crash: bool) -> int | None:
        """Advances through the crash points in ``data`` until one triggers the interruption.

        Returns the byte offset of the triggering frame, or None if there is no such frame.
        """
        at = 0
        while at < len(data):
            kind, size = int.from_bytes(data[at : at + 2]), int.from_bytes(data[at + 4 : at + 8])
            is_entry = is_command(kind) or kind == MessageType.PROPOSE_RUN_COMPLETION
            # Crash a step only at its result, once the side effect has happened. Cancel it at its
            # command too, because a saga needs to know whether the step has started.
            is_place = is_entry and not (is_crash and kind == MessageType.RUN_COMMAND)
            if is_place and self.reach_place():
                return at
            at += HEADER_BYTES + size
        return None
