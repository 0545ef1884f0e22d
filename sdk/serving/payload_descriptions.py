"""Describes a handler's input and output for the discovery document, once per handler.

Schemas are slow to build, and the ``durable`` fixture describes the whole program for every test.
A signature's codecs read their types once, so only ``register_type`` can change what they accept.
"""

from typing import Any, NamedTuple

import msgspec

from perdure.sdk.api.handlers import Handler
from perdure.sdk.serialization.custom_types import count_registrations
from perdure.sdk.serialization.outlines import ANY
from perdure.sdk.serialization.signature import Signature


class PayloadDescription(NamedTuple):
    """Parts of a discovery document. They are already JSON, so that no reader can change them."""

    input: msgspec.Raw | None  # None without parameters
    output: msgspec.Raw
    outline: msgspec.Raw | None  # None if any input may be readable


def describe_payloads(handler: Handler[..., Any]) -> PayloadDescription:
    """Returns a handler's description. It is stored in the handler, and freed with it."""
    signature, count, known = handler.signature, count_registrations(), handler._description
    if known is None or known[0] is not signature or known[1] != count:
        known = handler._description = signature, count, _describe(signature)
    description: PayloadDescription = known[2]
    return description


def _describe(signature: Signature) -> PayloadDescription:
    rules, outline, result = signature.input_rules(), signature.outline(), signature.result
    output: dict[str, Any] = {"contentType": result.content_type, "setContentTypeIfEmpty": False}
    if (schema := result.schema()) is not None:
        output["jsonSchema"] = schema
    return PayloadDescription(
        None if rules is None else _encode(rules),
        _encode(output),
        None if outline.body == ANY else _encode(outline),
    )


def _encode(value: object) -> msgspec.Raw:
    return msgspec.Raw(msgspec.json.encode(value))
