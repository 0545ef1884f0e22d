"""Serialization of Arrow batches and filters for remote scans. Import this module lazily."""

import importlib
from collections.abc import Iterator, Sequence
from typing import Any

from perdure.admin.sql.lazy_imports import arrow
from perdure.core.errors import QueryRefused

_compute: Any = importlib.import_module("pyarrow.compute")


def pack_batches(schema: Any, batches: Sequence[Any]) -> bytes:
    """Serializes batches as one Arrow stream, or returns empty bytes if there are none."""
    if not batches:
        return b""
    sink = arrow.BufferOutputStream()
    with arrow.ipc.new_stream(sink, schema) as writer:
        for batch in batches:
            writer.write_batch(batch)
    packed: bytes = sink.getvalue().to_pybytes()
    return packed


def unpack_batches(schema: Any, packed: bytes) -> Iterator[Any]:
    """Yields the batches that ``pack_batches`` serialized.

    Raises:
        QueryRefused: The other node's table has different columns.
    """
    if not packed:
        return
    with arrow.ipc.open_stream(arrow.py_buffer(packed)) as reader:
        if not reader.schema.equals(schema):
            raise QueryRefused(
                "another node runs a release with different columns in this table: send the "
                "statement to that node, or finish the upgrade"
            )
        yield from reader


def pack_condition(condition: Any) -> bytes | None:
    """Serializes a filter in Arrow's native format, which can't contain executable code."""
    if condition is None:
        return None
    # pyarrow offers this format only through the pickle protocol.
    _, (buffer,) = condition.__reduce__()
    packed: bytes = buffer.to_pybytes()
    return packed


def unpack_condition(packed: bytes | None) -> Any:
    if packed is None:
        return None
    return _compute.Expression._deserialize(arrow.py_buffer(packed))
