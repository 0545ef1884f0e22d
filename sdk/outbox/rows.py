"""Converts a send to an outbox row, and rejects one that the server would have to park."""

import re
from datetime import datetime
from typing import Any, NamedTuple

import msgspec

from perdure.core.durations import exact_milliseconds
from perdure.core.labels import (
    DEADLINE_HEADER,
    LABELS_HEADER,
    check_label,
    check_label_count,
    is_absolute_deadline,
    parse_labels,
)
from perdure.core.limits import (
    COALESCED_BYTES_MAX,
    DELAY_MS_MAX,
    HEADER_LIST_BYTES_MAX,
    MESSAGE_BYTES_MAX,
    UNIQUE_KEY_BYTES_MAX,
)
from perdure.proto.input_declarations import SENDER_HEADER
from perdure.proto.outbox import RESERVED_PREFIXES, SendOptions, encode_headers, is_option_header
from perdure.proto.templates import Template, TemplateValues
from perdure.sdk.api import unique
from perdure.sdk.api.batch_inputs import is_batch
from perdure.sdk.api.calls import target_of
from perdure.sdk.api.handlers import Handler
from perdure.sdk.api.input_templates import adapt_template, find_defaults
from perdure.sdk.client.client_call import ClientCall
from perdure.sdk.client.deferred_sends import check_request, find_due_time, record_send
from perdure.sdk.steps.current_step import running_step
from perdure.sdk.steps.once.opening import run_blocking

# Leaves room for the key and headers, so that the whole row can be parked.
OUTBOX_INPUT_BYTES_MAX = MESSAGE_BYTES_MAX - 2 * HEADER_LIST_BYTES_MAX


class Row(NamedTuple):
    """The columns that a send fills in. The last two are JSON."""

    handler: str
    key: str | None
    input: str | None
    headers: str


def make_row(
    call: ClientCall, target: Any, args: tuple[Any, ...], kwargs: dict[str, Any], now: datetime
) -> Row:
    """Returns the row that has the same effect as calling ``call.send`` at the time ``now``.

    Raises:
        ValueError: The server would reject the call.
    """
    handler, key = target_of(target)
    service, name = handler.service_name, f"{handler.service_name}/{handler.name}"
    if service.startswith("perdure."):
        raise ValueError(f"{name} is built in, so it can't be called through an outbox")
    if key is not None and (not key or "\0" in key):
        raise ValueError(f"the key of {name} can't be empty or contain a null character")
    _, body, recorded = run_blocking(record_send(call, target, args, kwargs))
    headers = {header.lower(): value for header, value in recorded.items()}
    check_request(name, key, headers, call._scope)
    idempotency_key = headers.pop("idempotency-key", None)
    due_at = find_due_time(call._delay, now) or now
    is_json = headers.get("content-type") == "application/json" and not call._client.payloads.codec
    is_unique = unique.HEADER in headers or handler.options.unique is not None
    options = SendOptions(
        sent_at_ms=round(now.timestamp() * 1000),
        delay_ms=round((due_at - now).total_seconds() * 1000),
        # A row is delivered exactly once, so it needs no automatic key.
        idempotency_key=idempotency_key if call._idempotency_key else None,
        scope=call._scope or "",
        limit_key=headers.pop("x-restate-limit-key", ""),
        is_base64=bool(body) and not is_json,
        declaration=headers.pop(SENDER_HEADER, ""),
        sender=step.invocation_id if is_unique and (step := running_step.get()) else "",
    )
    _check_headers(headers)
    values = TemplateValues(
        service=service,
        handler=handler.name,
        key=key,
        scope=call._scope,
        headers=headers,
        input=body,
    )
    _check_unique(handler, values)
    _check_labels(handler, values)
    if is_batch(handler):
        _check_size(f"the batched input of {name}", body, COALESCED_BYTES_MAX)
    content = msgspec.json.encode(body) if options.is_base64 else body
    _check_size(f"the stored input of {name}", content, OUTBOX_INPUT_BYTES_MAX)
    column = encode_headers(headers, options)
    _check_size(f"the headers of {name}", column.encode(), HEADER_LIST_BYTES_MAX)
    return Row(name, key, content.decode() or None, column)


def _check_headers(headers: dict[str, str]) -> None:
    for name in headers:
        if name.startswith(RESERVED_PREFIXES) and not is_option_header(name):
            raise ValueError(f"the header {name} is reserved, so an outbox row can't set it")
    if not re.fullmatch("[0-7]", urgency := headers.get("x-perdure-urgency", "0")):
        raise ValueError(f"urgency {urgency!r} is invalid: use 0 (highest priority) to 7 (lowest)")
    deadline = headers.get(DEADLINE_HEADER, "0ms")
    if not is_absolute_deadline(deadline) and exact_milliseconds(deadline) > DELAY_MS_MAX:
        raise ValueError(f"the deadline must be within 100 years, not {deadline}")


def _check_unique(handler: Handler[..., Any], values: TemplateValues) -> None:
    if unique.HEADER in values.headers:
        if handler.kind == "WORKFLOW" or handler.options.gather:
            reason = "debounces or batches calls" if handler.options.gather else "starts a workflow"
            raise ValueError(f"{handler!r} {reason}, so it can't have a unique key")
    elif handler.options.unique is not None:
        template = unique.unique_text(handler.options.unique).partition(":")[2]
        if (key := _fill(handler, template, values)) is None:
            raise ValueError(
                f"{handler!r} has the unique key {template!r}, but the call doesn't provide a "
                "string, number or boolean to build it from"
            )
        _check_size(f"the unique key of {handler!r}", key.encode(), UNIQUE_KEY_BYTES_MAX)


def _check_labels(handler: Handler[..., Any], values: TemplateValues) -> None:
    labels = dict(parse_labels(values.headers.get(LABELS_HEADER, "")))
    for name, template in (handler.options.labels or {}).items():
        if name not in labels and (value := _fill(handler, template, values)):
            check_label(name, value)
            labels[name] = value
    check_label_count(tuple(labels.items()))


def _fill(handler: Handler[..., Any], text: str, values: TemplateValues) -> str | None:
    template = Template(adapt_template(text, handler.signature), find_defaults(handler))
    return template.fill_if_complete(values)


def _check_size(what: str, content: bytes, bytes_max: int) -> None:
    if len(content) > bytes_max:
        raise ValueError(
            f"the size of {what} is {len(content):,} bytes, which exceeds the limit of "
            f"{bytes_max:,}. Store the data elsewhere, and pass a key"
        )
