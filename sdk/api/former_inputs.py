"""Maps an input that was written for another signature to the handler's current parameters."""

from collections.abc import Mapping
from functools import partial
from typing import Any
from urllib.parse import unquote
from zlib import crc32

import msgspec

from perdure.sdk.errors import TerminalError
from perdure.sdk.serialization.codec_interface import BINARY
from perdure.sdk.serialization.compatibility import check_bytes, check_fields, check_renamed
from perdure.sdk.serialization.json_text import split_object
from perdure.sdk.serialization.markers import marker_of
from perdure.sdk.serialization.signature import PLAIN_RULES, Signature, checked

_BAD_REQUEST = 400
_PLAIN = f":{crc32(msgspec.json.encode(PLAIN_RULES)):08x}"
"""The suffix of the ``declare_input`` string for a handler that takes raw ``bytes``, not JSON."""


def list_names(declared: str) -> list[str]:
    """Returns the parameter names in an input declaration (see ``declare_input``)."""
    return [unquote(name) for name in declared.partition(":")[0].split(",") if name]


def check_sender_names(signature: Signature, declared: str, payload: bytes) -> None:
    """Rejects an input if the handler seems to have another name for one of its arguments.

    The value would be ignored, and the parameter would get its default. ``declared`` describes the
    sender's signature, which may be older or newer than the handler's.

    Raises:
        TerminalError: The sender passes an unknown argument, and lacks one of the handler's.
    """
    names = list_names(declared)
    lacking = [name for name in signature.arguments if name not in names]
    if len(names) < 2 or not lacking or not payload.startswith(b"{"):
        return  # a single argument is sent without its name
    found = checked("the body", partial(split_object, payload))
    if unknown := [name for name in names if name in found and name not in signature.arguments]:
        raise TerminalError(
            f"the caller passes {', '.join(unknown)}, but the handler has {', '.join(lacking)} "
            "instead, which looks like a rename",
            code=_BAD_REQUEST,
        )


def read_former(signature: Signature, declared: str, payload: bytes) -> dict[str, Any]:
    """Deserializes an input written for an earlier signature of the handler.

    ``declared`` describes the earlier signature (see ``declare_input``). Raises ``TerminalError``
    if the input can't be safely mapped to the current parameters.
    """
    arguments, is_plain = signature.arguments, signature.content_type == BINARY
    names, fields = list_names(declared), declared.partition(":")[2].partition(":")[2]
    was_plain = declared.endswith(_PLAIN)
    is_single = len(names) == len(arguments) == 1
    if (is_single or names == [*arguments]) and was_plain == is_plain:
        values = signature.decode(payload)
        if not is_plain:
            checked("the body", partial(check_bytes, payload, lambda: signature.encode((), values)))
            checked("the body", partial(check_fields, payload, signature.schema(), fields))
        return values
    if is_single:
        names = [*arguments]  # the payload doesn't contain a single argument's name
    found: Mapping[str, bytes] = {}
    if was_plain:
        found = {names[0]: msgspec.json.encode(payload)}
    elif is_single and marker_of(payload) is None:
        raise TerminalError(f"{names[0]} wasn't declared as bytes")
    elif len(names) == 1 and payload:
        found = {names[0]: payload}
    elif names and payload:
        found = checked("the body", partial(split_object, payload))
    gone = [name for name in names if name in found and name not in arguments]
    new = [name for name in arguments if name not in names]
    checked("the arguments", partial(check_renamed, gone, new))
    values = signature.decode_each(found)
    for name in arguments.keys() & found.keys():
        checked(name, partial(check_fields, found[name], arguments[name].schema(), fields))
    if was_plain and values.get(names[0], payload) != payload:
        raise TerminalError(f"{names[0]} was declared as bytes")
    return values
