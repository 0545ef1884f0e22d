"""The wire format of a bulk send: a single request that calls a handler once per input."""

import msgspec

VERB = "send-many"
"""The URL path segment that a bulk send uses in place of ``send``."""
JSON = "application/json"


class Input(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True, rename="camel"):
    """One call in a bulk send. The request body is a JSON array of these."""

    # The call's body, which is base64-encoded in JSON.
    body: bytes = b""
    # The remaining fields correspond to the headers of an individual send.
    idempotency_key: str | None = None
    content_type: str = JSON
    # The template values for an encoded input (see ``input_values.py``).
    input_values: str | None = None
