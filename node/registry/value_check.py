"""Finds the state values and promise values that a service's code is certain to reject.

Like ``input_check.py``, this uses the outlines that perdure's SDK registers, and accepts whatever
they don't rule out.
"""

import json
from collections.abc import Iterable
from difflib import get_close_matches
from typing import Literal

import msgspec

from perdure.node.registry.input_check import find_problem
from perdure.node.registry.model import Service
from perdure.proto.input_outlines import (
    VALUE_OUTLINES_METADATA,
    InputOutline,
    Outline,
    ValueOutlines,
)
from perdure.proto.input_values import ENCODED_PREFIXES, TEMPLATE_INPUT_BYTES_MAX

Kind = Literal["state", "promises"]
_NO_JSON = (
    "it isn't valid JSON. Strings must be enclosed in double quotes, and true, false and null must "
    "be lowercase"
)


def find_value_problem(revisions: Iterable[Service], kind: Kind, name: str, value: bytes) -> str:
    """Returns why the first of a service's ``revisions`` rejects a value, or "" if any reads it."""
    if len(value) > TEMPLATE_INPUT_BYTES_MAX or value.startswith(ENCODED_PREFIXES):
        return ""
    outlines = list[InputOutline]()
    for revision in revisions:
        found = _find_outlines(revision, kind, name)
        if not found or {"type": "any"} in found:
            return ""
        outlines += map(InputOutline, found)
    content = value or b"null"  # as the SDK reads it
    if outlines and not _may_be_json(content):
        return _NO_JSON
    problem = find_problem(msgspec.json.encode(outlines).decode(), content)
    return "it is empty" if problem and not value else problem.removeprefix("value: ")


def explain_state_name(revisions: Iterable[Service], name: str) -> str | None:
    """Describes a state key that none of a service's fields reads, if its fields are known.

    This isn't an error, because code can also read state by its raw key.
    """
    declared = [_read_outlines(each) for each in revisions]
    fields = sorted({field for each in declared for field in each.state})
    prefixes = tuple(prefix for each in declared for prefix in each.mappings)
    if not (fields or prefixes) or name in fields or name.startswith(prefixes):
        return None
    similar = get_close_matches(name, fields, 1)
    hint = f" (did you mean {similar[0]!r}?)" if similar else ""
    return f"the code declares no state field {name!r}{hint}"


def _read_outlines(revision: Service) -> ValueOutlines:
    try:
        return msgspec.json.decode(revision.metadata[VALUE_OUTLINES_METADATA], type=ValueOutlines)
    except (KeyError, msgspec.MsgspecError):
        return ValueOutlines()


def _find_outlines(revision: Service, kind: Kind, name: str) -> list[Outline]:
    """Returns the outline of each field that may read a value."""
    declared = _read_outlines(revision)
    named, prefixed = (
        (declared.state, declared.mappings) if kind == "state" else (declared.promises, {})
    )
    found = [outline for prefix, outline in prefixed.items() if name.startswith(prefix)]
    return [named[name], *found] if name in named else found


def _may_be_json(content: bytes) -> bool:
    """Parses as leniently as the SDK, which accepts a byte order mark, NaN and lone surrogates."""
    try:
        json.loads(content, parse_int=str)
    except ValueError:
        return False
    except RecursionError:
        pass
    return True
