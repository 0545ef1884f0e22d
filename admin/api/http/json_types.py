"""Types and formats that the bodies of responses are made of. Pure.

A body is a msgspec struct: its fields and its docstring are the published schema. A field of type
``Given[T]`` is left out while nothing is known or nothing applies.
"""

from typing import Annotated, Any, TypeVar, Union

import msgspec
from msgspec import UNSET, UnsetType

from perdure.core.timestamps import format_time as format_time

T = TypeVar("T")

Given = Union[T, UnsetType]  # noqa: UP007 (an alias with a parameter)
Count = Annotated[int, msgspec.Meta(ge=0)]
Time = Annotated[str, msgspec.Meta(extra_json_schema={"format": "date-time"})]
Duration = Annotated[str, msgspec.Meta(examples=["1d", "1m 30s", "500ms"])]
Json = dict[str, Any]


class Document(msgspec.Struct):
    """An OpenAPI 3.1 document."""

    openapi: str
    info: Json
    paths: Json


def given(value: T | None) -> Given[T]:
    """Returns the value, or what leaves its field out if there is none."""
    return UNSET if value is None else value


def to_document(body: msgspec.Struct) -> Json:
    """Returns the body of a response as a client decodes it."""
    document: Json = msgspec.to_builtins(body)
    return document
