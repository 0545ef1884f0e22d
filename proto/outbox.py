"""The ``headers`` column of an outbox row, which the SDK writes and the server reads.

The column is a JSON object whose strings are request headers. A row from the SDK also has the
member ``OPTIONS``, for the parts of a send that aren't headers. This is a stored format.
"""

from collections.abc import Mapping
from typing import Annotated

import msgspec

from perdure.core.host_names import HOST_HEADER
from perdure.core.labels import DEADLINE_HEADER, LABELS_HEADER
from perdure.core.limits import DELAY_MS_MAX
from perdure.proto import input_values

OPTIONS = "x-perdure-send"
RESERVED_PREFIXES = ("x-restate-", "x-perdure-", "restate.")
"""Headers with these prefixes are stripped from a row, unless they are option headers."""
_OPTION_HEADERS = frozenset(
    {
        *(LABELS_HEADER, DEADLINE_HEADER, HOST_HEADER, input_values.HEADER),
        *("x-perdure-unique", "x-perdure-urgency"),
    }
)
_YEAR_10000_MS = 253_402_300_800_000
# Releases before 0.9.0 ignore all options, but park a row that has a number they can't represent.
_UNREADABLE = msgspec.Raw(b"1e999")


class SendOptions(
    msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True
):
    """The options of a send. A row with an unknown option is parked instead of run without it."""

    # The delay and any relative deadline count from this time. 0 means when the row is read.
    sent_at_ms: Annotated[int, msgspec.Meta(ge=0, lt=_YEAR_10000_MS)] = 0
    delay_ms: Annotated[int, msgspec.Meta(ge=0, le=DELAY_MS_MAX)] = 0
    idempotency_key: str | None = None
    scope: str = ""
    limit_key: str = ""
    # True if the ``input`` column is a JSON string that contains the input in base64.
    is_base64: bool = False
    # The sender's declaration of the input. See ``input_declarations.py``.
    declaration: str = ""
    # The ID of the invocation whose step wrote the row, which may hold the call's unique key.
    sender: str = ""
    # Present if an earlier release must not run the call.
    needs_0_9: msgspec.Raw = msgspec.Raw()


def is_option_header(name: str) -> bool:
    """Returns whether a row may set a reserved header. The name must be lowercase."""
    return name in _OPTION_HEADERS or name.startswith("x-perdure-context-")


def encode_headers(headers: Mapping[str, str], options: SendOptions) -> str:
    """Returns the ``headers`` column for a send. Header names must be lowercase."""
    plain = SendOptions(sent_at_ms=options.sent_at_ms, declaration=options.declaration)
    if options != plain or any(map(is_option_header, headers)):
        options = msgspec.structs.replace(options, needs_0_9=_UNREADABLE)
    return msgspec.json.encode({**headers, OPTIONS: options}).decode()


def decode_headers(column: str | bytes | None) -> tuple[tuple[str, str], ...]:
    """Returns the strings in a ``headers`` column, and any options as JSON under ``OPTIONS``.

    Raises:
        MsgspecError, RecursionError: The column can't be read.
    """
    text = column.encode() if isinstance(column, str) else column or b"null"
    if not text.lstrip().startswith(b"{"):
        msgspec.json.decode(text)  # valid JSON that isn't an object has no headers
        return ()
    headers = []
    for name, raw in msgspec.json.decode(text, type=dict[str, msgspec.Raw]).items():
        if name == OPTIONS:
            if (options := bytes(raw).decode()).startswith("{"):
                headers.append((name, options))
        elif isinstance(value := msgspec.json.decode(raw), str):
            headers.append((name, value))
    return tuple(headers)
