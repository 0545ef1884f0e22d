"""Result encoders for JSON and Arrow streams.

The JSON format is the one that existing clients expect: NULL columns are omitted, timestamps use
RFC 3339, durations use ISO 8601, and binary values are hexadecimal.

This module loads Arrow, so it must be imported lazily.
"""

import io
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from itertools import count
from typing import Any, Protocol

import msgspec

from perdure.admin.sql.lazy_imports import arrow
from perdure.admin.sql.result_chunk import ResultFormat

_EPOCH = datetime.fromtimestamp(0, UTC)
_ENCODE = msgspec.json.Encoder(enc_hook=str, decimal_format="number").encode


class Encoder(Protocol):
    """Encodes batches of rows into a result that is sent in chunks."""

    @property
    def size(self) -> int:
        """The number of encoded bytes that are buffered."""
        ...

    def add(self, batch: Any) -> None:
        """Encodes an Arrow record batch and appends it to the buffer."""
        ...

    def take(self) -> bytes:
        """Returns the buffered bytes and clears the buffer."""
        ...

    def finish(self) -> bytes:
        """Ends the result, and returns any buffered bytes followed by the format's terminator."""
        ...


def encoder_for(result_format: ResultFormat, schema: Any) -> Encoder:
    if result_format is ResultFormat.ARROW:
        return ArrowEncoder(schema)
    return JsonEncoder(schema, result_format is ResultFormat.JSON_WITH_COLUMNS)


class JsonEncoder:
    """Encodes rows as ``{"rows":[…]}``.

    With ``has_columns``, it also writes ``"columns":[…]`` and makes the column names unique.
    """

    def __init__(self, schema: Any, has_columns: bool = False) -> None:
        names = [field.name for field in schema]
        if has_columns:
            names = _distinct(names)
        renderers = [_renderer(field.type) for field in schema]
        self._fields = list(zip(names, renderers, strict=True))
        columns = b'"columns":' + _ENCODE(names) + b"," if has_columns else b""
        self._parts = [b"{" + columns + b'"rows":[']
        self._has_rows = False
        self.size = 0

    def add(self, batch: Any) -> None:
        count = batch.num_rows
        rows: list[dict[str, Any]] = [{} for _ in range(count)]
        for (name, render), column in zip(self._fields, batch.columns, strict=True):
            for row, value in zip(rows, render(column), strict=True):
                if value is not None:
                    row[name] = value
        if not rows:
            return
        content = _ENCODE(rows)[1:-1]
        if self._has_rows:
            self._parts.append(b",")
        self._has_rows = True
        self._parts.append(content)
        self.size += len(content)

    def take(self) -> bytes:
        content = b"".join(self._parts)
        self._parts.clear()
        self.size = 0
        return content

    def finish(self) -> bytes:
        self._parts.append(b"]}")
        return self.take()


class ArrowEncoder:
    """Encodes rows as an Arrow IPC stream."""

    def __init__(self, schema: Any) -> None:
        self._schema = schema
        self._sink = io.BytesIO()
        self._writer = arrow.ipc.new_stream(self._sink, schema)

    @property
    def size(self) -> int:
        return self._sink.tell()

    def add(self, batch: Any) -> None:
        if batch.num_rows:
            # Functions may return a different string type from the one that the plan declares.
            is_same = batch.schema.equals(self._schema)
            self._writer.write_batch(batch if is_same else batch.cast(self._schema))

    def take(self) -> bytes:
        # Arrow requires 8-byte alignment, which is preserved because we take whole messages.
        content = self._sink.getvalue()
        self._sink.seek(0)
        self._sink.truncate()
        return content

    def finish(self) -> bytes:
        self._writer.close()
        return self.take()


def _distinct(names: list[str]) -> list[str]:
    """Adds numeric suffixes to duplicate column names, so that a second ``id`` becomes ``id_1``."""
    taken = set(names)
    unique: list[str] = []
    for name in names:
        distinct = name
        if name in unique:
            distinct = next(
                candidate for number in count(1) if (candidate := f"{name}_{number}") not in taken
            )
            taken.add(distinct)
        unique.append(distinct)
    return unique


def _renderer(kind: Any) -> Callable[[Any], list[Any]]:
    types = arrow.types
    if types.is_timestamp(kind):
        return _times
    if types.is_duration(kind):
        return _durations
    if types.is_binary(kind) or types.is_large_binary(kind) or types.is_fixed_size_binary(kind):
        return _hexadecimal
    if types.is_binary_view(kind):
        return _hexadecimal
    if types.is_interval(kind):
        return _intervals
    if types.is_time64(kind):
        return _times_of_day
    return _plain


def _plain(column: Any) -> list[Any]:
    values: list[Any] = column.to_pylist()
    return values


def _times_of_day(column: Any) -> list[Any]:
    return _plain(column.cast(arrow.time64("us"), safe=False))


def _times(column: Any) -> list[Any]:
    scale = {"s": 1_000_000, "ms": 1_000}.get(column.type.unit)
    if scale is None:
        column = column.cast(arrow.timestamp("us", column.type.tz), safe=False)
        scale = 1
    ticks = column.cast(arrow.int64()).to_pylist()
    has_zone = column.type.tz is not None
    return [None if tick is None else _time(tick * scale, has_zone) for tick in ticks]


def _time(microseconds: int, has_zone: bool) -> str:
    try:
        moment = _EPOCH + timedelta(microseconds=microseconds)
    except OverflowError:
        return f"{microseconds} us since 1970"
    precision = "milliseconds" if moment.microsecond and not moment.microsecond % 1000 else "auto"
    text = moment.replace(tzinfo=None).isoformat(timespec=precision)
    return f"{text}Z" if has_zone else text


def _durations(column: Any) -> list[Any]:
    per_second = {"s": 1, "ms": 1_000, "us": 1_000_000, "ns": 1_000_000_000}[column.type.unit]
    ticks = column.cast(arrow.int64()).to_pylist()
    return [None if tick is None else _duration(tick, per_second) for tick in ticks]


def _duration(ticks: int, per_second: int) -> str:
    if ticks == 0:
        return "P0D"
    sign = "-" if ticks < 0 else ""
    seconds, remainder = divmod(abs(ticks), per_second)
    digits = len(str(per_second)) - 1
    fraction = f".{remainder:0{digits}}".rstrip("0") if remainder else ""
    return f"{sign}PT{seconds}{fraction}S"


def _intervals(column: Any) -> list[Any]:
    return [None if value is None else _interval(*value) for value in column.to_pylist()]


def _interval(months: int, days: int, nanoseconds: int) -> str:
    parts = ((months, "months"), (days, "days"), (nanoseconds / 1_000_000_000, "seconds"))
    return " ".join(f"{value:g} {unit}" for value, unit in parts if value) or "0 seconds"


def _hexadecimal(column: Any) -> list[Any]:
    return [None if value is None else value.hex() for value in column.to_pylist()]
