"""Common field types for JSON response bodies.

Each body is a msgspec struct, whose fields and docstring are published as its schema. A field of
type ``Given[T]`` is omitted if its value is unknown or doesn't apply.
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
    """Converts None to ``UNSET``, so that the field is omitted from the response."""
    return UNSET if value is None else value


def to_document(body: msgspec.Struct) -> Json:
    """Converts a response body to the plain JSON types that a client would decode."""
    document: Json = msgspec.to_builtins(body)
    return document
