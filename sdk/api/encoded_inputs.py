"""Keeps the features that read inputs working with a payload codec.

These are templates, batches, schedules and the server's built-in services.
"""

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import msgspec

from perdure.proto.input_values import HEADER, make_header, parse_json
from perdure.sdk.api.input_templates import adapt_template
from perdure.sdk.runtime.payloads import UNCHANGED, Payloads
from perdure.sdk.serialization.json_text import join_items, split_items

if TYPE_CHECKING:
    from perdure.sdk.api.handlers import Handler
    from perdure.sdk.runtime.invocation import Invocation

_POINTER = re.compile(r"\{input:([^{}]*)\}")
_SCHEDULE_HEADER = "x-perdure-schedule"


def payloads_of(handler: "Handler[..., Any]", payloads: Payloads) -> Payloads:
    """Returns the encoding for calls of a handler. Built-in services don't have the codec."""
    is_built_in = payloads.codec is not None and handler.service_name.startswith("perdure.")
    return UNCHANGED if is_built_in else payloads


def encode_input(
    handler: "Handler[..., Any]", payloads: Payloads, content: bytes, headers: Mapping[str, str]
) -> tuple[bytes, Mapping[str, str]]:
    """Returns a call's input, encoded for the server, and its headers."""
    if not content or payloads_of(handler, payloads).codec is None:
        return content, headers
    if pointers := find_pointers(handler):
        headers = {**headers, HEADER: make_header(content, pointers)}
    gather = handler.options.gather
    is_batch = gather is not None and (gather.within or gather.count)
    if is_batch and (items := split_items(content)) is not None:
        # The server joins the lists of several calls, so each item is encoded separately.
        return join_items([payloads.encode_json(each, "item") for each in items]), headers
    return payloads.encode(content), headers


def decode_input(invocation: "Invocation") -> bytes:
    """Returns the input of an invocation whose program has a codec."""
    content, payloads = invocation.journal.input, invocation.payloads
    if not content or content == b"[]":
        return content
    if (found := payloads.decode_json(content)) is not None:  # from a table's JSON column
        return found
    if b'"[encoded item: ' in content and (items := split_items(content)) is not None:
        return join_items([payloads.decode_json(each) or payloads.decode(each) for each in items])
    if _SCHEDULE_HEADER in invocation.journal.headers and _is_json(content):
        # A schedule's input is plain JSON, unless someone has encoded it into other JSON.
        assert payloads.codec is not None
        with suppress(Exception):  # bulkhead: codecs have many ways to reject plaintext
            if _is_json(decoded := payloads.codec.decode(content)):
                return decoded
        return content
    return payloads.decode(content)


@lru_cache(maxsize=4096)
def find_pointers(handler: "Handler[..., Any]") -> tuple[str, ...]:
    """Returns the pointers in all templates among the options of a handler and its service."""
    options = msgspec.structs.replace(handler.options, schedule=None)
    texts = [adapt_template(text, handler.signature) for text in _texts_in(options)]
    texts += _texts_in(handler.service.service_options)
    return tuple(sorted({pointer for text in texts for pointer in _POINTER.findall(text)}))


def _texts_in(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, msgspec.Struct):
        yield from _texts_in(msgspec.structs.astuple(value))
    elif isinstance(value, Mapping | list | tuple):
        for each in value.values() if isinstance(value, Mapping) else value:
            yield from _texts_in(each)


def _is_json(content: bytes) -> bool:
    try:
        parse_json(content)
    except (ValueError, RecursionError):
        return False
    return True
