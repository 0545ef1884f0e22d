"""Refuses an input that its handler is certain to reject, before a schedule or webhook accepts it.

The check uses the outlines that perdure's SDK registers (``proto/input_outlines.py``), so it works
while no worker is running. Whatever they don't rule out is left to the handler.
"""

import re
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from perdure.core.errors import BadRequest
from perdure.core.zoned_times import to_rfc_3339
from perdure.node.registry.catalogue import Catalogue
from perdure.proto.input_outlines import OUTLINES_METADATA, InputOutline
from perdure.proto.input_values import TEMPLATE_INPUT_BYTES_MAX

if TYPE_CHECKING:
    from pydantic_core import SchemaValidator

# The SDK first decrypts such an input, or decodes it leniently because a duration has years.
_READ_OTHERWISE = re.compile(rb'"\[encoded |"-?P\d+Y')
_ERRORS_SHOWN_MAX = 5
_ERRORS_READ_MAX = 1000  # converting more would block the event loop
_PROBLEM_CHARACTERS_MAX = 1000  # the sender chooses the names in a location


class _Reader(NamedTuple):
    """Validates inputs for one definition of a handler. See ``InputOutline``."""

    body: "SchemaValidator"
    first: "SchemaValidator | None"
    parameters: frozenset[str]


def check_decodable(catalogue: Catalogue, service: str, handler: str, body: bytes) -> None:
    """Checks that some definition of a handler may be able to read an input.

    Raises:
        BadRequest: None of them can. The message doesn't quote the input's values.
    """
    route = catalogue.latest(service, handler)
    outlines = route.handler.metadata.get(OUTLINES_METADATA) if route is not None else None
    if outlines is None or not 0 < len(body) <= TEMPLATE_INPUT_BYTES_MAX:
        return
    if (rule := catalogue.coalescing_rule(service, handler)) is not None:
        body = rule.input_alone(body)
    if problem := find_problem(outlines, body):
        raise BadRequest(f"{service}/{handler} can't read the input: {problem}")


def find_problem(outlines: str, body: bytes) -> str:
    """Returns why the current definition rejects ``body``, or "" if any definition may read it."""
    problems = [_read(reader, body) for reader in _make_readers(outlines)]
    if not (problems and all(problems)) or _READ_OTHERWISE.search(body):
        return ""
    return problems[0][:_PROBLEM_CHARACTERS_MAX]


def _read(reader: _Reader, body: bytes) -> str:
    from pydantic_core import from_json

    problem = _validate(reader.body, body)
    if not problem or reader.first is None:
        return problem
    value = from_json(body)
    if not isinstance(value, dict):
        return _validate(reader.first, body)
    is_unnamed = reader.parameters.isdisjoint(value)
    return _validate(reader.first, body) and problem if is_unnamed else problem


def _validate(validator: "SchemaValidator", body: bytes) -> str:
    from pydantic_core import ValidationError

    try:
        validator.validate_json(body, by_alias=True, by_name=True)
    except ValidationError as failure:
        if failure.error_count() > _ERRORS_READ_MAX:
            return f"it has {failure.error_count()} errors"
        errors = failure.errors(include_url=False, include_context=False, include_input=False)
        if errors[0]["type"] == "json_invalid":  # the SDK's parser accepts more, such as a BOM
            return ""
        return "; ".join(
            f"{'.'.join(map(str, each['loc'])) or 'value'}: {each['msg']}"
            for each in errors[:_ERRORS_SHOWN_MAX]
        )
    return ""


@lru_cache(maxsize=256)
def _make_readers(text: str) -> tuple[_Reader, ...]:
    """Returns a reader for each definition, or none if a newer release wrote unknown outlines."""
    from pydantic_core import SchemaError, SchemaValidator  # most nodes never need it

    try:
        return tuple(
            _Reader(
                SchemaValidator(_with_time_formats(each.body)),
                SchemaValidator(_with_time_formats(each.first)) if each.first else None,
                frozenset(each.body.get("fields", ())),
            )
            for each in msgspec.json.decode(text, type=list[InputOutline])
        )
    except (msgspec.MsgspecError, SchemaError, KeyError, TypeError, RecursionError):
        return ()


def _with_time_formats(part: Any) -> Any:
    """Returns a copy of an outline whose times accept the same formats as the SDK's."""
    from pydantic_core import core_schema

    if isinstance(part, list):
        return [_with_time_formats(each) for each in part]
    if not isinstance(part, dict):
        return part
    if part.get("type") != "datetime":
        return {name: _with_time_formats(each) for name, each in part.items()}
    # Strict mode would reject the string that the function returns, so it only excludes numbers.
    time = core_schema.no_info_before_validator_function(
        lambda value: to_rfc_3339(value) if isinstance(value, str) else value,
        core_schema.datetime_schema(),
    )
    steps: list[Any] = [core_schema.str_schema(), time] if part.get("strict") else [time]
    message = "Input should be a time such as 2016-08-12T15:23:28Z"
    return core_schema.custom_error_schema(
        core_schema.chain_schema(steps), "time", custom_error_message=message
    )
