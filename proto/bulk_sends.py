"""The format of a bulk send: one request that starts a handler with many inputs."""

import msgspec

VERB = "send-many"
"""Replaces ``send`` in the path."""
JSON = "application/json"


class Input(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True, rename="camel"):
    """What distinguishes one send from the others. The request's body is a JSON array of these.

    Attributes:
        body: The body of the send, in base64.
        idempotency_key: Its ``idempotency-key`` header.
        content_type: Its ``content-type`` header, if it has a body.
        input_values: Its header with the values of an encoded input (``input_values.py``).
    """

    body: bytes = b""
    idempotency_key: str | None = None
    content_type: str = JSON
    input_values: str | None = None
