"""The invocation events that hooks receive, in the CloudEvents 1.0 JSON format."""

from base64 import b64encode

import msgspec

from perdure.core.ids import InvocationId, format_invocation_id
from perdure.core.limits import EVENT_TEXT_CHARACTERS_MAX, HOOK_PAYLOAD_BYTES_MAX
from perdure.core.timestamps import format_time
from perdure.engine.tables.invocations import Spec

COMPLETED, FAILED, CANCELED, KILLED = "completed", "failed", "canceled", "killed"
PAUSED, RETRYING = "paused", "retrying"
EVENTS = (COMPLETED, FAILED, CANCELED, KILLED, PAUSED, RETRYING)
TEST = "test"
"""The event that an operator sends to test a hook."""

INPUT, RESULT = "input", "result"
PAYLOADS = (INPUT, RESULT)


class EventFailure(msgspec.Struct, frozen=True):
    """The failure of an invocation or of its last attempt."""

    code: int
    message: str


class EventDetails(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """The body of an event, which describes the invocation and what happened to it.

    Any payloads are sent as text if they are valid UTF-8, and as base64 otherwise.
    """

    invocation: str
    target: str
    service: str
    handler: str
    key: str | None = None
    created_at: str
    # The number of attempts since the invocation started or was last resumed.
    attempts: int = 0
    deployment: str = ""
    failure: EventFailure | None = None
    input: str | None = None
    input_base64: str | None = None
    result: str | None = None
    result_base64: str | None = None
    # The names of payloads that were omitted because they exceed the size limit.
    left_out: tuple[str, ...] = ()


class CloudEvent(msgspec.Struct, frozen=True, kw_only=True):
    """The CloudEvents envelope. ``id`` is the same for every delivery of an event."""

    specversion: str = "1.0"
    id: str
    source: str
    type: str
    subject: str
    time: str
    datacontenttype: str = "application/json"
    data: EventDetails


def make_event(
    event_id: str, source: str, event: str, time_ms: int, details: EventDetails
) -> CloudEvent:
    """Wraps event details in a CloudEvents envelope."""
    return CloudEvent(
        id=event_id,
        source=source,
        type=f"perdure.invocation.{event}",
        subject=details.invocation,
        time=format_time(time_ms),
        data=details,
    )


def describe(
    invocation: InvocationId,
    spec: Spec,
    attempts: int,
    deployment: str,
    failure: tuple[int, str] | None,
) -> EventDetails:
    """Returns the event details that are common to all hooks. Payloads aren't included."""
    target = spec.target
    return EventDetails(
        invocation=format_invocation_id(invocation),
        target=target.text(),
        service=target.service,
        handler=target.handler,
        key=target.key,
        created_at=format_time(spec.created_at_ms),
        attempts=attempts,
        deployment=deployment,
        failure=(
            EventFailure(failure[0], failure[1][:EVENT_TEXT_CHARACTERS_MAX]) if failure else None
        ),
    )


def with_payload(details: EventDetails, name: str, payload: bytes) -> EventDetails:
    """Returns a copy of ``details`` that includes a payload, unless the payload is too large.

    ``name`` is ``"input"`` or ``"result"``. It is added to ``left_out`` if the payload is omitted.
    """
    if len(payload) > HOOK_PAYLOAD_BYTES_MAX:
        return msgspec.structs.replace(details, left_out=(*details.left_out, name))
    try:
        return msgspec.structs.replace(details, **{name: payload.decode()})
    except UnicodeDecodeError:
        return msgspec.structs.replace(details, **{f"{name}_base64": b64encode(payload).decode()})
