"""Result chunks, which the query thread produces and the event loop sends to the client."""

from collections.abc import Callable
from enum import Enum, auto
from typing import NamedTuple


class ResultFormat(Enum):
    """The format in which a query result is sent to the client.

    Plain ``JSON`` contains the rows without column metadata, as existing clients expect.
    """

    ARROW = auto()
    JSON = auto()
    JSON_WITH_COLUMNS = auto()

    @property
    def media_type(self) -> str:
        return _ARROW_TYPE if self is ResultFormat.ARROW else _JSON_TYPE


_JSON_TYPE = "application/json"
_ARROW_TYPE = "application/vnd.apache.arrow.stream"


class ResultChunk(NamedTuple):
    """Part of an encoded result. The receiver calls ``on_consumed`` when it is ready for more."""

    data: bytes
    is_last: bool
    on_consumed: Callable[[], None]


Deliver = Callable[[ResultChunk], None]
"""Passes a chunk to its receiver. It is called in the query thread and must not block."""
