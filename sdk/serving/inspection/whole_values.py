"""Converts an inspected value to JSON without truncating it, so that it can be shown as a tree.

The program's own serializer can't be used: it rejects some arguments of steps, and reveals secrets.
"""

import json
import math
from collections.abc import Iterator
from typing import Any

from perdure.sdk.serving.inspection.values import describe_broken, format_value, open_container

# Deeper than real documents, and well below the recursion limit.
_DEPTH_MAX = 100


def to_json(value: object, bytes_max: int) -> str:
    """Returns a value as JSON, or an empty string if that takes more than ``bytes_max`` bytes.

    Dataclass-like objects become JSON objects. Other values that JSON lacks appear as their repr.
    """
    content = bytearray()
    for piece in _encode(value, ()):
        content += piece.encode(errors="replace")  # JSON parsers may reject lone surrogates
        if len(content) > bytes_max:
            return ""
    return content.decode()


def _encode(value: Any, parents: tuple[int, ...]) -> Iterator[str]:
    try:
        container = open_container(value)
        scalar = "" if container else _encode_scalar(value)
    except BaseException as error:  # bulkhead: `__repr__` is the program's code
        container, scalar = None, _encode_scalar(describe_broken(value, error))
    if container is None:
        yield scalar
    elif id(value) in parents or len(parents) >= _DEPTH_MAX:
        yield _encode_scalar(f"{container.opening}…{container.closing}")
    else:
        yield "{" if container.labels else "["
        for position, entry in enumerate(container.entries):
            label, item = entry if container.labels else (None, entry)
            yield "," if position else ""
            if container.labels:
                yield _encode_scalar(label if type(label) is str else format_value(label)) + ":"
            yield from _encode(item, (*parents, id(value)))
        yield "}" if container.labels else "]"


def _encode_scalar(value: Any) -> str:
    kind: Any = type(value)  # a subclass may have a `__repr__` that hides its value
    if not (value is None or kind in (str, int, bool) or (kind is float and math.isfinite(value))):
        value = format_value(value) if kind.__repr__ is object.__repr__ else repr(value)
    return json.dumps(value, ensure_ascii=False)
