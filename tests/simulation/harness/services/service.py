"""A simulated service with its SDK. It speaks protocol version 7, replays journals and keeps a
ledger.

A handler runs the *program* in its input, a list of steps: run closures, sleeps, calls, sends and
awakeables. The service's process outlives the node's. So its ledger knows which closures were
executed, which recorded values attempts have seen, and which output each invocation gave.

Like SDKs, it requires that a replayed command is, byte for byte, the one that it sent.
"""

import asyncio
import json
import random
from collections import Counter, deque
from collections.abc import Callable, Generator
from contextvars import Context, copy_context
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from tests.support.running_handlers import RunningHandlers

from perdure.core.clock import Clock
from perdure.core.ids import InvocationId
from perdure.node.invoker.interfaces import Stream
from perdure.node.registry.catalogue import Route
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import (
    REQUESTED_ACK,
    Frame,
    FrameReader,
    MessageType,
    encode_frame,
    is_command,
)
from perdure.web.codec_interface import Headers
from perdure.web.request_stream import StreamFailure, StreamListener

Program = list[list[Any]]
CONTENT_TYPE = b"application/vnd.restate.invocation.v7"
_FIRST_SIGNAL = 17
_LIMIT_BYTES = 1 << 24

# What a handler waits for: a completion id, or a signal index as a negative number.
Awaited = int
Script = Generator[Awaited, pb.NotificationMessage, object]


class Broken(AssertionError):
    """The node violated the protocol, or a guarantee to services."""


@dataclass
class Ledger:
    """Side effects of all handlers, by invocation and step."""

    executions: Counter[tuple[bytes, str]] = field(default_factory=Counter[tuple[bytes, str]])
    known: dict[tuple[bytes, str], int] = field(default_factory=dict[tuple[bytes, str], int])
    outputs: dict[bytes, bytes] = field(default_factory=dict[bytes, bytes])
    # When each invocation first started, and its headers.
    starts: dict[bytes, tuple[int, dict[str, str]]] = field(default_factory=dict)
    awakeables: dict[tuple[InvocationId, int], bool] = field(
        default_factory=dict[tuple[InvocationId, int], bool]
    )
    happened: Counter[str] = field(default_factory=Counter[str])
    may_lose_calls: bool = False
    running: RunningHandlers = field(default_factory=RunningHandlers)
    # Returns the shared pools of an invocation of a handler.
    shared_pools: Callable[[InvocationId, str], tuple[str, ...]] = lambda id, handler: ()

    def execute(self, invocation: bytes, step: str) -> int:
        """Executes a run closure and returns a value that no other execution returns."""
        if (invocation, step) in self.known:
            raise Broken(f"recorded step {step} of {invocation.hex()} is executed again")
        self.executions[invocation, step] += 1
        return self.executions.total()

    def learn(self, invocation: bytes, step: str, value: int) -> None:
        """Checks the recorded value of a step: every attempt must see the same."""
        if self.known.setdefault((invocation, step), value) != value:
            raise Broken(f"step {step} of {invocation.hex()} came back with another value")

    def output(self, invocation: bytes, value: bytes) -> None:
        """Checks the output of a handler: every attempt must give the same."""
        if self.outputs.setdefault(invocation, value) != value:
            raise Broken(f"{invocation.hex()} would end with another output")


class SimService:
    """Opens attempts for one process of a node; implements ``DeploymentCaller`` of the invoker."""

    def __init__(
        self,
        ledger: Ledger,
        dice: random.Random,
        clock: Clock,
        *,
        is_flaky: bool,
        context: Context | None = None,
    ) -> None:
        # The service is a process of its own. An empty context is false, so compare with None.
        self.context = copy_context() if context is None else context
        self.ledger = ledger
        self.clock = clock
        self.dice = dice
        self.is_flaky = is_flaky
        self.holders: dict[str, Attempt] = {}

    def open(self, route: Route, path: str, headers: Headers, listener: StreamListener) -> Stream:
        if route.query or not path.startswith("/invoke/"):
            raise Broken(f"unexpected path {path}")
        return SimStream(self, path, dict(headers), listener)


class SimStream:
    """A request stream with random delays in both directions; each direction stays in order."""

    def __init__(
        self,
        service: SimService,
        path: str,
        headers: dict[bytes, bytes],
        listener: StreamListener,
    ) -> None:
        self._service = service
        self._listener = listener
        self._loop = asyncio.get_running_loop()
        self._node = copy_context()
        self._service_due_at = self._node_due_at = 0.0
        self._in_flight: deque[Callable[[], None]] = deque()  # callbacks for the node, in order
        self._is_closed = False
        self._has_response = False
        self._attempt = Attempt(service, path, headers, self)

    # --- The node's side ------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        self._to_service(lambda: self._attempt.receive(data))

    def end(self) -> None:
        self._to_service(self._attempt.receive_end)

    def reset(self) -> None:
        self._is_closed = True
        self._attempt.drop()

    def is_writable(self) -> bool:
        if self._service.dice.random() < 0.1:
            self._to_node(self._listener.on_writable)
            return False
        return True

    def consumed(self, size: int) -> None:
        """Does nothing: the simulated stream has no flow control."""

    # --- The service's side ---------------------------------------------------------------------

    def respond(self, data: bytes) -> None:
        """Sends bytes to the node, split at random positions."""
        if not self._has_response:
            self._has_response = True
            self._to_node(
                lambda: self._listener.on_response(200, [(b"content-type", CONTENT_TYPE)])
            )
        while data:
            size = self._service.dice.randint(1, len(data))
            chunk, data = data[:size], data[size:]
            self._to_node(partial(self._listener.on_body, chunk))

    def respond_end(self) -> None:
        self._to_node(self._finish)

    def lose(self) -> None:
        """Breaks the connection after a delay."""
        self._to_node(self._fail)

    def _finish(self) -> None:
        self._is_closed = True
        self._listener.on_end()

    def _fail(self) -> None:
        self._is_closed = True
        self._listener.on_failed(StreamFailure("lost", "simulated"))

    def _to_service(self, action: Callable[[], None]) -> None:
        self._service_due_at = self._schedule(self._service_due_at, action, self._service.context)

    def _to_node(self, action: Callable[[], None]) -> None:
        # After a pause of the process, callbacks may run late, but must stay in order.
        self._in_flight.append(action)
        deliver = partial(_deliver_next, self._in_flight)
        self._node_due_at = self._schedule(self._node_due_at, deliver, self._node.copy())

    def _schedule(self, after: float, action: Callable[[], None], context: Context) -> float:
        delay = self._service.dice.choice((0.0001, 0.0005, 0.003))
        at = max(self._loop.time() + delay, after + 1e-6)
        self._loop.call_at(at, lambda: None if self._is_closed else action(), context=context)
        return at


def _deliver_next(in_flight: deque[Callable[[], None]]) -> None:
    in_flight.popleft()()


class Attempt:
    """One attempt of an invocation, as an SDK runs it."""

    def __init__(
        self, service: SimService, path: str, headers: dict[bytes, bytes], stream: SimStream
    ) -> None:
        self._service = service
        self._ledger = service.ledger
        self._stream = stream
        self._handler = path.removeprefix("/invoke/")
        self._reader = FrameReader(_LIMIT_BYTES)
        self._key = ""
        self._known: int | None = None
        self._entries = 0
        self._commands: list[tuple[int, bytes]] = []
        self._next_command = 0
        self._next_completion = 1
        self._next_signal = _FIRST_SIGNAL
        self._notifications: dict[Awaited, pb.NotificationMessage] = {}
        self._script: Script | None = None
        self._waiting_for: Awaited | None = None
        self._unsent: list[bytes] = []
        self._has_ended = False
        self._is_over = False
        self.id = InvocationId(b"")

    def receive(self, data: bytes) -> None:
        """Receives bytes from the node."""
        for frame in self._reader.feed(data):
            if not self._is_over:
                self._on_frame(frame)
        self._advance()

    def receive_end(self) -> None:
        """The node closed its side of the stream: a handler that waits must suspend."""
        self._has_ended = True
        self._advance()

    def drop(self) -> None:
        """The node reset the stream."""
        self._is_over = True
        self._release()

    def _on_frame(self, frame: Frame) -> None:
        if self._known is None:
            if frame.type != MessageType.START:
                raise Broken(f"the first frame is {frame.type:#x}")
            start = pb.StartMessage.FromString(frame.payload)
            self.id = InvocationId(start.id)
            self._known = start.known_entries
            self._key = start.key
            self._hold()
            pools = self._ledger.shared_pools(self.id, self._handler)
            if start.scope:
                pools += (f"{start.scope}/{start.limit_key}".removesuffix("/"),)
            self._ledger.running.begin(self.id, self, *pools)
            return
        if frame.type == MessageType.PROPOSE_RUN_COMPLETION_ACK:
            ack = pb.ProposeRunCompletionAckMessage.FromString(frame.payload)
            self._notifications[ack.completion_id] = pb.NotificationMessage()
            return
        if is_command(frame.type):
            if self._entries >= self._known:
                raise Broken("commands are not echoed")
            self._commands.append((frame.type, frame.payload))
        else:
            note = pb.NotificationMessage.FromString(frame.payload)
            number = -note.signal_idx if note.HasField("signal_idx") else note.completion_id
            if number > 0 and number in self._notifications:
                raise Broken(f"completion {number} came twice")
            self._notifications.setdefault(number, note)  # the first signal counts
        self._entries += 1

    def _hold(self) -> None:
        if not self._handler.startswith("Counter/"):
            return
        holder = self._service.holders.get(self._key)
        if holder is not None and holder.id != self.id:
            raise Broken(f"two invocations run under key {self._key}")
        self._service.holders[self._key] = self

    def _release(self) -> None:
        self._ledger.running.end(self.id, self)
        if self._service.holders.get(self._key) is self:
            del self._service.holders[self._key]

    # --- Running the handler --------------------------------------------------------------------

    def _advance(self) -> None:
        if self._is_over or self._known is None or self._entries < self._known:
            return
        try:
            if self._script is None:
                self._script = self._make_script()
                self._waiting_for = next(self._script)
            while self._waiting_for in self._notifications:
                self._waiting_for = self._script.send(self._notifications[self._waiting_for])
        except StopIteration as stop:
            self._finish(stop.value)
        else:
            if self._has_ended:
                self._suspend()
        self._flush()

    def _make_script(self) -> Script:
        kind, payload = self._commands[0]
        if kind != MessageType.INPUT_COMMAND:
            raise Broken("a journal starts with its input")
        self._next_command = 1
        input = pb.InputCommandMessage.FromString(payload)
        body, headers = input.value.content, {each.key: each.value for each in input.headers}
        self._ledger.starts.setdefault(self.id, (self._service.clock.now_ms(), headers))
        if self._handler in ("Counter/add", "Flow/run"):
            return self._add()
        return self._run_program(json.loads(body))

    def _finish(self, value: object) -> None:
        content = json.dumps(value).encode()
        self._ledger.output(self.id, content)
        output = pb.OutputCommandMessage(value=pb.Value(content=content))
        self._command(MessageType.OUTPUT_COMMAND, output.SerializeToString())
        self._unsent.append(encode_frame(MessageType.END, b""))
        self._close("ended")

    def _suspend(self) -> None:
        assert self._waiting_for is not None
        awaiting = pb.Future(combinator_type=pb.FIRST_COMPLETED)
        if self._waiting_for < 0:
            awaiting.waiting_signals.append(-self._waiting_for)
        else:
            awaiting.waiting_completions.append(self._waiting_for)
        message = pb.SuspensionMessage(awaiting_on=awaiting)
        self._unsent.append(encode_frame(MessageType.SUSPENSION, message.SerializeToString()))
        self._close("suspended")

    def _close(self, how: str) -> None:
        self._ledger.happened[how] += 1
        self._is_over = True
        self._release()

    def _flush(self) -> None:
        if self._unsent:
            data = b"".join(self._unsent)
            self._unsent.clear()
            if self._service.is_flaky and self._service.dice.random() < 0.08:
                self._fail_midway(data)
                return
            self._stream.respond(data)
        if self._is_over:
            self._stream.respond_end()

    def _fail_midway(self, data: bytes) -> None:
        """Breaks the connection, or reports an error, somewhere in the data that was about to be
        sent."""
        dice = self._service.dice
        self._is_over = True
        self._release()
        if dice.random() < 0.5:
            self._ledger.happened["lost"] += 1
            self._stream.respond(data[: dice.randint(0, len(data))])
            self._stream.lose()
        else:
            self._ledger.happened["failed"] += 1
            error = pb.ErrorMessage(code=500, message="simulated")
            self._stream.respond(encode_frame(MessageType.ERROR, error.SerializeToString()))
            self._stream.respond_end()

    # --- Steps ----------------------------------------------------------------------------------

    def _command(self, kind: MessageType, payload: bytes, *, is_exact: bool = True) -> None:
        """Sends a command, or compares it with the one that was sent before."""
        index = self._next_command
        self._next_command += 1
        if index >= len(self._commands):
            self._unsent.append(encode_frame(kind, payload))
            return
        found = self._commands[index]
        if found[0] != kind or (is_exact and found[1] != payload):
            raise Broken(f"command {index} was {found}, is {(kind, payload)}")

    def _completion(self) -> int:
        self._next_completion += 1
        return self._next_completion - 1

    def _run_program(self, program: Program) -> Script:
        results: list[object] = []
        for number, (kind, *arguments) in enumerate(program):
            match kind:
                case "run":
                    results.append((yield from self._run(f"run {number}")))
                case "sleep":
                    yield from self._sleep(arguments[0])
                case "add":
                    results.append((yield from self._call("Counter", "add", arguments[0], [])))
                case "flow":
                    results.append((yield from self._call("Flow", "run", arguments[0], [])))
                case "call":
                    results.append((yield from self._call("Worker", "go", "", arguments[0])))
                case "post":
                    yield from self._send(arguments[0])
                case "awake":
                    results.append((yield from self._awakeable(f"awake {number}")))
                case _:
                    raise AssertionError(kind)
        return results

    def _run(self, step: str) -> Generator[Awaited, pb.NotificationMessage, int]:
        completion = self._completion()
        command = pb.RunCommandMessage(result_completion_id=completion, name=step)
        self._command(MessageType.RUN_COMMAND, command.SerializeToString())
        value = 0
        if completion not in self._notifications:
            value = self._ledger.execute(self.id, step)
            proposal = pb.ProposeRunCompletionMessage(
                result_completion_id=completion, value=b"%d" % value
            )
            flags = REQUESTED_ACK if self._service.dice.random() < 0.5 else 0
            self._unsent.append(
                encode_frame(
                    MessageType.PROPOSE_RUN_COMPLETION, proposal.SerializeToString(), flags
                )
            )
        note = yield completion
        if note.HasField("value"):
            value = int(note.value.content)
        self._ledger.learn(self.id, step, value)
        return value

    def _sleep(self, delay_ms: int) -> Generator[Awaited, pb.NotificationMessage, None]:
        completion = self._completion()
        command = pb.SleepCommandMessage(
            wake_up_time=self._service.clock.now_ms() + delay_ms, result_completion_id=completion
        )
        self._command(MessageType.SLEEP_COMMAND, command.SerializeToString(), is_exact=False)
        yield completion

    def _call(
        self, service: str, handler: str, key: str, program: Program
    ) -> Generator[Awaited, pb.NotificationMessage, object]:
        id_completion, completion = self._completion(), self._completion()
        command = pb.CallCommandMessage(
            service_name=service,
            handler_name=handler,
            key=key,
            parameter=json.dumps(program).encode(),
            invocation_id_notification_idx=id_completion,
            result_completion_id=completion,
        )
        self._command(MessageType.CALL_COMMAND, command.SerializeToString())
        note = yield completion
        if note.HasField("failure"):
            if not self._ledger.may_lose_calls:
                raise Broken(f"a call of {service}/{handler} failed: {note.failure.message}")
            self._ledger.happened["call lost"] += 1
            return note.failure.message
        return json.loads(note.value.content)

    def _send(self, key: str) -> Generator[Awaited, pb.NotificationMessage, None]:
        completion = self._completion()
        command = pb.OneWayCallCommandMessage(
            service_name="Counter",
            handler_name="add",
            key=key,
            parameter=b"[]",
            invocation_id_notification_idx=completion,
        )
        self._command(MessageType.ONE_WAY_CALL_COMMAND, command.SerializeToString())
        yield completion

    def _awakeable(self, step: str) -> Generator[Awaited, pb.NotificationMessage, str]:
        signal = self._next_signal
        self._next_signal += 1
        yield from self._run(step)
        self._ledger.awakeables.setdefault((self.id, signal), False)
        note = yield -signal
        return note.value.content.decode()

    def _add(self) -> Script:
        completion = self._completion()
        get = pb.GetLazyStateCommandMessage(key=b"n", result_completion_id=completion)
        self._command(MessageType.GET_LAZY_STATE_COMMAND, get.SerializeToString())
        note = yield completion
        count = (int(note.value.content) if note.HasField("value") else 0) + 1
        put = pb.SetStateCommandMessage(key=b"n", value=pb.Value(content=b"%d" % count))
        self._command(MessageType.SET_STATE_COMMAND, put.SerializeToString())
        return count
