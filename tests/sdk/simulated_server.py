"""A server for one invocation, which completes in random order and cuts attempts anywhere."""

import asyncio
import random
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any

from perdure.core.clock import SystemClock
from perdure.proto.frames import REQUESTED_ACK, Frame, FrameReader, MessageType, encode_frame
from perdure.sdk.protocol import wire
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.runtime.loop import DurableFuture
from perdure.sdk.runtime.threads import are_computing
from perdure.sdk.serving.attempts import create_attempt
from perdure.sdk.steps.current_step import executing

Main = Callable[[HandlerAttempt], Coroutine[Any, Any, bytes]]
_RUN, _SLEEP, _CALL = 0x8011, 0x800C, 0x800D
_CALL_ID, _SIGNAL = 0x800E, 0xFBFF
_ANY, _ALL_COMPLETED, _ALL = 1, 2, 4  # kinds of conditions; older protocols have the first one only
_ATTEMPTS_MAX = 1_000
_INTRUSION_RATE = 0.3  # how likely an event occurs between two slices of a replay


class LocalStep:
    """A step that the simulated server runs when it likes."""

    place = "?"

    def __init__(
        self, result: DurableFuture[Any], name: str, work: Callable[[], bytes], started: list[Any]
    ) -> None:
        assert result.completion is not None
        self.completion = result.completion
        self.result = result
        self.name = name
        self._work = work
        self._started = started

    def start(self, attempt: HandlerAttempt) -> None:
        self._started.append(lambda: attempt.end_step(self.completion, self._work()))

    def keep(self) -> None:
        """Another attempt runs the step again."""

    def forget(self) -> None:
        """There is nothing to forget."""


class SimulatedServer:
    """Runs an invocation to its end, in as many attempts as it takes.

    ``cut``: how likely the connection is lost at any moment. ``close``: how likely the server ends
    its side, so that the handler pauses. A paused handler runs again once its condition is met.
    ``yields``: how likely a replay yields before a notification, so that other events can intrude.
    """

    start_fields = b""  # further fields of the Start message

    def __init__(
        self,
        main: Main,
        seed: int,
        *,
        version: int = 7,
        cut: float = 0.1,
        close: float = 0.05,
        yields: float = 0,
        key: str = "",
        input: bytes = b"null",
    ) -> None:
        self.dice = random.Random(seed)
        self.main, self.version, self.key = main, version, key
        self.cut, self.half_close = cut, close
        self._yields, self._slice_dice = yields, random.Random(f"slices {seed}")
        self._slices: deque[Callable[[], None]] = deque()
        self.journal: list[tuple[int, bytes]] = [(0x400, wire.value(14, input))]
        self.due: list[tuple[int, bytes]] = []  # notifications that may arrive now
        self.steps: list[Callable[[], None]] = []
        self.output: bytes | None = None
        self.errors: list[str] = []
        self.attempts = 0
        self.is_strict = False
        self.traceparent = ""
        self.surviving_steps = dict[Any, Any]()
        self.attempt: HandlerAttempt | None = None
        self._is_over, self._is_input_closed = True, False
        self._in_order: deque[Callable[[], None]] = deque()  # recorded, and on their way
        self._awaited: bytes | None = None  # the condition of a paused invocation

    def run(self) -> bytes:
        """Runs a handler whose steps are ``LocalStep``s."""
        while self.output is None:
            assert self.advance(), f"stuck after {self.journal[-5:]}"
            assert self.attempts < _ATTEMPTS_MAX, "the invocation makes no progress"
        return self.output

    async def run_on_loop(self) -> bytes:
        """Runs a handler whose steps run on the event loop."""
        loop = asyncio.get_running_loop()
        while self.output is None:
            moved: asyncio.Future[bool] = loop.create_future()
            loop.call_soon(self._advance_into, moved)  # as the real world does, not in a task
            if not await moved or executing or are_computing():
                await asyncio.sleep(0.0005)
        return self.output

    def _advance_into(self, moved: "asyncio.Future[bool]") -> None:
        try:
            # A handler's thread may have finished since this call was scheduled.
            moved.set_result(self.output is not None or self.advance())
        except BaseException as error:
            moved.set_exception(error)

    @property
    def is_paused(self) -> bool:
        """True if the handler has ended its attempt until something arrives."""
        return self._awaited is not None

    def restore(self, journal: list[tuple[int, bytes]]) -> None:
        """Continues from a recorded journal, whose timers and calls may be unfinished."""
        self.journal = [*journal]
        for kind, payload in journal:
            fields = dict(wire.fields(payload))
            if kind == MessageType.CALL_COMMAND:
                self.due.append((_CALL_ID, _report_id(fields)))
            self._answer(kind, fields)
        results = self._results()
        due = [each for each in self.due if wire.fields(each[1])[0] not in results]
        self.journal += [each for each in due if each[0] == _CALL_ID]
        self.due = [each for each in due if each[0] != _CALL_ID]

    def cancel(self) -> None:
        self.due.append((_SIGNAL, wire.number(2, 1) + wire.data(4, b"")))

    def signal(self, name: str, content: bytes) -> None:
        self.due.append((_SIGNAL, wire.text(3, name) + wire.value(5, content)))

    def advance(self) -> bool:
        """Lets the next thing happen. Returns False if there is nothing to do but to wait."""
        if self.errors:
            raise AssertionError(self.errors[-1])
        if self._slices:
            self._continue_replay()
            return True
        return self._take_turn()

    def _continue_replay(self) -> None:
        is_complete = self.journal[-1][0] == MessageType.OUTPUT_COMMAND
        while self._slices:
            if self._slice_dice.random() < _INTRUSION_RATE and not (self._is_over or is_complete):
                self._take_turn()
            self._slices.popleft()()

    def _take_turn(self) -> bool:
        if self._is_over:
            return self._begin_attempt() or self._complete_paused()
        assert self.attempt is not None
        if self._in_order and not self._is_input_closed:
            self._in_order.popleft()()
        elif self.dice.random() < self.cut:
            self.attempt.on_connection_lost()
            self._is_over = True
        elif not self._is_input_closed and self.dice.random() < self.half_close:
            self._is_input_closed = True
            self.attempt.end_input()
        else:
            return self._choose()
        return True

    def _choose(self) -> bool:
        assert self.attempt is not None
        choices = len(self.due) * (not self._is_input_closed) + len(self.steps)
        if not choices:
            return False
        chosen = self.dice.randrange(choices)
        if chosen < len(self.steps):
            self.steps.pop(chosen)()
        else:
            notification = self.due.pop(chosen - len(self.steps))
            self.journal.append(notification)
            self.attempt.feed(encode_frame(*notification))
        return True

    def _begin_attempt(self) -> bool:
        """Begins the next attempt, unless the invocation waits for something that isn't there."""
        if self._awaited is not None and _evaluate(self._awaited, self._results()) is None:
            return False
        self._awaited = None
        self.attempts += 1
        self.steps.clear()
        self._in_order.clear()
        self._is_over = self._is_input_closed = False
        self._reader = FrameReader(1 << 30)
        self.attempt = create_attempt(
            self.main,
            self.version,
            self,
            SystemClock(),
            live_steps=self.surviving_steps,
        )
        self.attempt.journal.is_strict = self.is_strict
        self.attempt.pacing = self if self._yields else None
        self.attempt.traceparent = self.traceparent
        start = (
            wire.data(1, bytes(24))
            + wire.text(2, "inv_1test")
            + wire.number(3, len(self.journal))
            + wire.text(6, self.key)
            + wire.number(9, 4711)
            + self.start_fields
        )
        frames = [encode_frame(MessageType.START, start)]
        frames += [encode_frame(kind, payload) for kind, payload in self.journal]
        sent = b"".join(frames)
        at = self.dice.randrange(len(sent) + 1)
        self.attempt.feed(sent[:at])
        self.attempt.feed(sent[at:])
        return True

    def _complete_paused(self) -> bool:
        """Records a notification of a paused invocation."""
        if not self.due:
            return False
        self.journal.append(self.due.pop(self.dice.randrange(len(self.due))))
        return True

    def _results(self) -> dict[Any, bool]:
        """Returns the ids of all recorded notifications, and whether they are failures."""
        found = dict[Any, bool]()
        for kind, payload in self.journal:
            if kind >= 0x8000:
                fields = dict(wire.fields(payload))
                identity = next(
                    (number, fields[number]) for number in (1, 2, 3) if number in fields
                )
                found[identity] = 6 in fields
        return found

    # --- Pacing -----------------------------------------------------------------------------------

    def start_slice(self) -> Callable[[], bool]:
        return lambda: self._slice_dice.random() < self._yields

    def schedule_slice(self, resume: Callable[[], None]) -> None:
        self._slices.append(resume)

    def find_idle_ms(self, commands: int, has_thread: bool) -> int:
        return 0

    # --- Output -----------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        for frame in self._reader.feed(data):
            self._take(frame)

    def close(self) -> None:
        self._is_over = True

    def _take(self, frame: Frame) -> None:
        kind, payload = frame.type, frame.payload
        match kind:
            case MessageType.AWAITING_ON:
                return
            case MessageType.SUSPENSION:
                self._awaited = payload if self.version < 7 else dict(wire.fields(payload))[4]
            case MessageType.END:
                outputs = [p for k, p in self.journal if k == MessageType.OUTPUT_COMMAND]
                self.output = outputs[-1]
            case MessageType.ERROR:
                self.errors.append(dict(wire.fields(payload)).get(2, b"").decode())
            case MessageType.PROPOSE_RUN_COMPLETION:
                self._record_step(dict(wire.fields(payload)), frame.flags)
            case _:
                self.journal.append((kind, payload))
                fields = dict(wire.fields(payload))
                if kind == MessageType.CALL_COMMAND:
                    self.journal.append((_CALL_ID, _report_id(fields)))
                    self._later(encode_frame(*self.journal[-1]))
                self._answer(kind, fields)

    def _record_step(self, fields: dict[int, Any], flags: int) -> None:
        completion = wire.number(1, fields[1])
        result = wire.value(5, fields[14]) if 14 in fields else wire.data(6, fields[15])
        self.journal.append((_RUN, completion + result))
        if self.version < 7:
            self._later(encode_frame(_RUN, completion + result))
        elif flags & REQUESTED_ACK:
            self._later(encode_frame(MessageType.PROPOSE_RUN_COMPLETION_ACK, completion))

    def _answer(self, kind: int, fields: dict[int, Any]) -> None:
        match kind:
            case MessageType.SLEEP_COMMAND:
                self.due.append((_SLEEP, wire.number(1, fields[11]) + wire.data(4, b"")))
            case MessageType.CALL_COMMAND:
                result = wire.value(5, fields.get(3, b""))
                self.due.append((_CALL, wire.number(1, fields[11]) + result))
            case MessageType.SEND_SIGNAL_COMMAND:
                self._cancel_call(int(fields[1].decode().removeprefix("inv_")))

    def _cancel_call(self, completion: int) -> None:
        """Lets a call fail, if it hasn't ended."""
        identity = wire.number(1, completion)
        for at, (kind, payload) in enumerate(self.due):
            if kind == _CALL and payload.startswith(identity):
                failure = wire.failure(6, wire.Failure(409, "cancelled", {}))
                self.due[at] = (_CALL, identity + failure)

    def _later(self, answer: bytes) -> None:
        """Delivers a notification that is recorded, before anything else."""
        attempt = self.attempt
        assert attempt is not None
        self._in_order.append(lambda: attempt.feed(answer))


def _report_id(call: dict[int, Any]) -> bytes:
    return wire.number(1, call[10]) + wire.text(16, f"inv_{call[11]}")


def _evaluate(condition: bytes, results: dict[Any, bool]) -> bool | None:
    """Returns whether a condition has failed; None if it isn't met yet."""
    kind, parts = _ANY, list[bool | None]()
    for field, content in wire.fields(condition):
        match field:
            case 1 | 2:
                parts += [results.get((field, number)) for number in wire.unpack(content)]
            case 3:
                parts.append(results.get((field, content)))
            case 4:
                parts.append(_evaluate(content, results))
            case 5:
                kind = content
    ended = [failed for failed in parts if failed is not None]
    if kind == _ANY:
        return all(ended) if ended else None
    if kind == _ALL_COMPLETED:
        return False if len(ended) == len(parts) else None
    assert kind == _ALL
    return True if any(ended) else False if len(ended) == len(parts) else None
