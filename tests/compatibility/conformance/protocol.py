"""Message types, messages and usual exchanges of the service protocol, for scripted endpoints."""

from tests.compatibility.conformance.scripted_endpoint import Attempt, Frame, Script

from perdure.proto import service_pb2 as pb

# Control messages
START, SUSPENSION, ERROR, END, COMMAND_ACK = 0x0000, 0x0001, 0x0002, 0x0003, 0x0004
PROPOSE_RUN, AWAITING_ON, PROPOSE_RUN_ACK = 0x0005, 0x0006, 0x0007
# Commands
INPUT, OUTPUT, GET_STATE, SET_STATE = 0x0400, 0x0401, 0x0402, 0x0403
GET_PROMISE, SLEEP, CALL, ONE_WAY_CALL = 0x0409, 0x040C, 0x040D, 0x040E
SEND_SIGNAL, RUN, GET_OUTPUT, COMPLETE_AWAKEABLE = 0x0410, 0x0411, 0x0413, 0x0414
# Notifications
GET_STATE_DONE, SLEEP_DONE, CALL_DONE, CALL_ID = 0x8002, 0x800C, 0x800D, 0x800E
RUN_DONE, GET_OUTPUT_DONE, SIGNAL = 0x8011, 0x8013, 0xFBFF


async def accept(attempt: Attempt) -> tuple[pb.StartMessage, list[Frame]]:
    """Accepts the attempt. Returns its ``Start`` message and the journal entries after it."""
    attempt.respond()
    start = await attempt.expect(START, pb.StartMessage)
    entries: list[Frame] = []
    for _ in range(start.known_entries):
        entry = await attempt.receive()
        assert entry is not None, "the stream ended before the whole journal was sent"
        entries.append(entry)
    return start, entries


async def finish(attempt: Attempt, content: bytes) -> None:
    """Ends the invocation with a result."""
    attempt.send(OUTPUT, output(content))
    await _end(attempt)


def returning(content: bytes) -> Script:
    """Returns a script that ends the invocation with this result at once."""

    async def script(attempt: Attempt) -> None:
        await accept(attempt)
        await finish(attempt, content)

    return script


async def fail(attempt: Attempt, code: int, message: str) -> None:
    """Ends the invocation with a terminal error."""
    failure = pb.Failure(code=code, message=message)
    attempt.send(OUTPUT, pb.OutputCommandMessage(failure=failure))
    await _end(attempt)


async def _end(attempt: Attempt) -> None:
    """Sends ``End``, waits until the server ends its side of the stream, and ends this side."""
    attempt.send(END)
    while await attempt.receive() is not None:
        pass
    assert attempt.is_ended, "the server reset the stream instead of ending it"
    attempt.end()


def type_codes(frames: list[Frame]) -> list[int]:
    return [frame.type_code for frame in frames]


def value(content: bytes) -> pb.Value:
    return pb.Value(content=content)


def output(content: bytes) -> pb.OutputCommandMessage:
    return pb.OutputCommandMessage(value=value(content))


def run(completion_id: int, name: str = "") -> pb.RunCommandMessage:
    return pb.RunCommandMessage(result_completion_id=completion_id, name=name)


def run_result(completion_id: int, content: bytes) -> pb.ProposeRunCompletionMessage:
    return pb.ProposeRunCompletionMessage(result_completion_id=completion_id, value=content)


def call(
    service: str,
    handler: str,
    parameter: bytes = b"",
    *,
    id_completion: int,
    result_completion: int,
) -> pb.CallCommandMessage:
    """Returns a call, with the completions for the invocation's id and for the result."""
    return pb.CallCommandMessage(
        service_name=service,
        handler_name=handler,
        parameter=parameter,
        invocation_id_notification_idx=id_completion,
        result_completion_id=result_completion,
    )


def sleep(completion_id: int, until_ms: int = 1) -> pb.SleepCommandMessage:
    return pb.SleepCommandMessage(result_completion_id=completion_id, wake_up_time=until_ms)


def suspension(version: int, completions: list[int], signals: list[int]) -> pb.SuspensionMessage:
    """Returns a suspension that waits for any of these, in the form of the protocol version."""
    if version < 7:
        return pb.SuspensionMessage(waiting_completions=completions, waiting_signals=signals)
    future = pb.Future(
        waiting_completions=completions,
        waiting_signals=signals,
        combinator_type=pb.FIRST_COMPLETED,
    )
    return pb.SuspensionMessage(awaiting_on=future)


def error(message: str, code: int = 500, delay_ms: int | None = None) -> pb.ErrorMessage:
    failure = pb.ErrorMessage(code=code, message=message)
    if delay_ms is not None:
        failure.next_retry_delay = delay_ms
    return failure
