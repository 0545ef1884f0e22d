"""Applies the payload codec to handler inputs.

Inputs need special handling because the server processes some of them without the codec. The server
fills in ``{input:...}`` templates, joins inputs into batches, supplies the inputs of scheduled
calls, and reads the inputs of built-in services.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from perdure.core.schedule_times import SCHEDULE_HEADER
from perdure.proto.input_values import HEADER, is_json, make_header
from perdure.sdk.api.batch_inputs import is_batch
from perdure.sdk.api.input_templates import find_defaults, find_pointers
from perdure.sdk.runtime.payloads import UNCHANGED, Payloads
from perdure.sdk.serialization.json_text import join_items, split_items

if TYPE_CHECKING:
    from perdure.sdk.api.handlers import Handler
    from perdure.sdk.runtime.handler_attempt import HandlerAttempt


def payloads_of(handler: "Handler[..., Any]", payloads: Payloads) -> Payloads:
    """Returns the payload encoding to use when calling a handler.

    This is normally ``payloads``. Calls to the server's built-in services aren't encoded, because
    the server doesn't have the program's codec.
    """
    is_built_in = payloads.codec is not None and handler.service_name.startswith("perdure.")
    return UNCHANGED if is_built_in else payloads


def encode_input(
    handler: "Handler[..., Any]", payloads: Payloads, content: bytes, headers: Mapping[str, str]
) -> tuple[bytes, Mapping[str, str]]:
    """Encodes a call's input with the payload codec. Returns the input and headers to send."""
    if not content or payloads_of(handler, payloads).codec is None:
        return content, headers
    if is_batch(handler) and (items := split_items(content)) is not None:
        # The server joins the lists of several calls, so each item is encoded separately.
        encoded = join_items([payloads.encode_json(each, "item") for each in items])
    else:
        encoded = payloads.encode(content)
    pointers = find_pointers(handler)
    # Without the header, the server would mistake encoded JSON for an input that lacks the values.
    if pointers or (encoded != content and is_json(encoded)):
        headers = {**headers, HEADER: make_header(content, pointers, find_defaults(handler))}
    return encoded, headers


def decode_input(attempt: "HandlerAttempt") -> bytes:
    """Decodes an invocation's input with the program's payload codec."""
    content, payloads = attempt.journal.input, attempt.payloads
    if not content or content == b"[]":
        return content
    if (found := payloads.decode_json(content)) is not None:  # from a table's JSON column
        return found
    if b'"[encoded item: ' in content and (items := split_items(content)) is not None:
        return join_items([payloads.decode_json(each) or payloads.decode(each) for each in items])
    if SCHEDULE_HEADER in attempt.journal.headers and is_json(content):
        # A schedule's input is usually plain JSON, but may have been encoded by a JSON-based codec.
        assert payloads.codec is not None
        with suppress(Exception):  # bulkhead: codecs have many ways to reject plaintext
            if is_json(decoded := payloads.codec.decode(content)):
                return decoded
        return content
    return payloads.decode(content)
