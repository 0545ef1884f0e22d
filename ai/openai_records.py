"""Converts the Agents SDK's responses and stream events to JSON for the journal, and back.

OpenAI's client doesn't validate responses, so that providers can omit fields and add enum values.
Records are loaded just as leniently: a validation error would recur in every replay.
"""

from collections.abc import Iterator
from dataclasses import asdict
from itertools import groupby
from typing import Any

from agents import ModelResponse
from agents.items import TResponseOutputItem, TResponseStreamEvent
from openai._models import construct_type
from openai.types.responses.response_usage import InputTokensDetails, OutputTokensDetails
from pydantic import TypeAdapter

_response = TypeAdapter(ModelResponse)
# Serialize items exactly as they were received, because the Agents SDK compares them with earlier
# items and sends them back to the provider.
_AS_RECEIVED: Any = {"mode": "json", "by_alias": True, "exclude_unset": True, "warnings": False}
_DETAILS = {
    "input_tokens_details": InputTokensDetails,
    "output_tokens_details": OutputTokensDetails,
}
# Newer Agents SDKs attach the model's decision to a stream's last event, outside its fields. The
# decision can reject the response, request another turn, or stop at a checkpoint.
_DECISION = "_agents_control"
# These are attached to that event's response in the same way.
_ATTACHMENTS = (
    "_request_id",
    "_agents_sdk_raw_usage",
    "_agents_sdk_request_completed_without_usage",
)


def dump_response(response: ModelResponse) -> Any:
    output = [item.model_dump(**_AS_RECEIVED) for item in response.output]
    return _response.dump_python(response, exclude={"output"}, **_AS_RECEIVED) | {"output": output}


def load_response(record: Any) -> ModelResponse:
    for usage in (record["usage"], *record["usage"].get("request_usage_entries", ())):
        for name, kind in _DETAILS.items():
            usage[name] = _construct(kind, usage.get(name))
    response = _response.validate_python(record | {"output": []})
    response.output = [_construct(TResponseOutputItem, item) for item in record["output"]]
    return response


def dump_event(event: TResponseStreamEvent) -> dict[str, Any]:
    return event.model_dump(**_AS_RECEIVED)


def dump_stream(earlier: list[dict[str, Any]], last: Any) -> Any:
    """Returns the record of a stream, given its last event and the dumps of all earlier ones."""
    decision, response = vars(last).get(_DECISION), last.response
    runs = groupby(earlier, key=lambda event: (event.get("type"), *event))
    return dump_event(last) | {
        _DECISION: decision and asdict(decision),
        "_attachments": {k: v for k in _ATTACHMENTS if (v := getattr(response, k, None))},
        "_earlier": [_pack(list(events)) for _, events in runs],
    }


def load_stream(record: Any) -> Iterator[TResponseStreamEvent]:
    """Yields a stream's events. Records from 0.8.0 and earlier have only the last one."""
    for first, columns, count in record.pop("_earlier", ()):
        for row in range(count):
            fields = {name: column[row] for name, column in columns.items()}
            yield _construct(TResponseStreamEvent, first | fields)
    decision, attachments = record.pop(_DECISION, None), record.pop("_attachments", {})
    last = _construct(TResponseStreamEvent, record)
    vars(last.response).update(attachments)
    if decision is not None:
        from agents.items import _StreamResponseControl  # not in 0.28

        vars(last)[_DECISION] = _StreamResponseControl(**decision)
    yield last


def _pack(events: list[dict[str, Any]]) -> list[Any]:
    """Stores similar events by column, so that their IDs aren't repeated for every token."""
    first = events[0]
    varying = [name for name in first if any(each[name] != first[name] for each in events)]
    return [first, {name: [each[name] for each in events] for name in varying}, len(events)]


def _construct(kind: Any, value: Any) -> Any:
    return construct_type(type_=kind, value=value)
