"""Adapters that expose tables to DataFusion as Arrow datasets.

DataFusion accepts any Arrow dataset and reads its batches on its own threads. It passes in the
required columns and a filter, which the dataset must apply exactly. To save work, the filter's
columns are built first, and the remaining columns only for matching rows.

This module loads Arrow, so it must be imported lazily.
"""

from collections.abc import Iterator, Sequence
from typing import Any

from msgspec.structs import replace

from perdure.admin.sql.arrow_ipc import pack_condition, unpack_batches
from perdure.admin.sql.key_ranges import Order, ScanRequirements
from perdure.admin.sql.lazy_imports import arrow, dataset
from perdure.admin.sql.read_view import ReadView, RemoteScan, ScanRequest
from perdure.admin.sql.schema import PAYLOADS, TABLES, Kind
from perdure.admin.sql.table_sources import SOURCES
from perdure.core.errors import PerdureError, QueryRefused
from perdure.core.limits import QUERY_BATCH_ROWS

_POSITION = "perdure row"

_TYPES: dict[Kind, Any] = {
    Kind.TEXT: arrow.large_string(),
    Kind.U32: arrow.uint32(),
    Kind.U64: arrow.uint64(),
    Kind.BOOL: arrow.bool_(),
    Kind.BINARY: arrow.large_binary(),
    Kind.TIME: arrow.timestamp("ms", "+00:00"),
    Kind.DURATION: arrow.duration("ms"),
    Kind.U32_LIST: arrow.list_(arrow.uint32()),
    Kind.TEXT_LIST: arrow.list_(arrow.large_string()),
}


class Table:
    """Produces the rows of a SQL table as Arrow record batches, for a single statement.

    If ``has_payloads`` is false, payload columns are NULL, even when evaluating filters.
    """

    def __init__(self, name: str, partition_count: int, *, has_payloads: bool = True) -> None:
        columns = TABLES[name].items()
        self.name = name
        self.schema = arrow.schema([(column, _TYPES[kind]) for column, kind in columns])
        self.source = SOURCES[name]
        self.has_payloads = has_payloads
        self._hidden = frozenset[str]() if has_payloads else PAYLOADS.get(name, frozenset())
        self.partition_count = partition_count
        # Set by the planner, as are the next two attributes.
        self.need = ScanRequirements()
        self.filter_columns: frozenset[str] = frozenset()
        # The row-level security filter, or None if the caller may see every row.
        self.limits: Any = None
        # Set when the statement starts running.
        self.view: ReadView | None = None

    def batches(self, columns: Sequence[str], condition: Any) -> Iterator[Any]:
        """Yields batches of the rows that match ``condition``, from all nodes."""
        view = self.view
        if view is None:  # the planner didn't see this scan
            raise QueryRefused(f"the statement reads {self.name} in a way that isn't supported")
        if self.limits is not None:
            condition = self.limits if condition is None else self.limits & condition
        scans: list[RemoteScan] = []
        try:
            # Other nodes prepare their first chunks while this one reads its own rows.
            scans += self._start_remote_scans(view, columns, condition)
            yield from filter(None, self.local_batches(columns, condition))
            schema = self.schema_of(columns)
            for scan in scans:
                for chunk in scan.chunks():
                    yield from unpack_batches(schema, chunk)
        except PerdureError as error:
            view.failure = error  # DataFusion preserves only the error's message.
            raise
        finally:
            for scan in scans:
                scan.close()

    def local_batches(self, columns: Sequence[str], condition: Any) -> Iterator[Any]:
        """Yields batches of the rows on this node that match ``condition``.

        If a whole batch is filtered out, None is yielded in its place. This gives the caller a
        chance to check its deadline.
        """
        view, source = self.view, self.source
        if view is None:
            return
        first = [name for name in self.schema.names if name in self.filter_columns]
        need = replace(self.need, columns=self.filter_columns.union(columns))
        limit = _OrderedLimit(need.order) if need.order is not None else None
        ranges = source.ranges(need, self.partition_count)
        ranges = [each for each in ranges if each.partition in view.partitions]
        for rows in source.rows(view, need, ranges):
            view.pause()
            chosen = rows if condition is None else self._passing(rows, first, condition)
            for start in range(0, len(chosen), QUERY_BATCH_ROWS):
                view.pause()
                yield self._build(chosen[start : start + QUERY_BATCH_ROWS], columns)
            if not chosen:
                yield None
            if limit is not None and limit.is_reached(rows, chosen):
                return

    def schema_of(self, columns: Sequence[str]) -> Any:
        return arrow.schema([self.schema.field(name) for name in columns])

    def partitions(self) -> set[int]:
        """Returns the partitions that may have rows for the statement."""
        return self.source.partitions(self.need, self.partition_count)

    def _start_remote_scans(
        self, view: ReadView, columns: Sequence[str], condition: Any
    ) -> list[RemoteScan]:
        if not view.remote_nodes:
            return []
        packed = pack_condition(condition)
        request = ScanRequest(
            self.name, tuple(columns), self.filter_columns, self.need, packed, self.has_payloads
        )
        partitions = self.partitions()
        return [node.scan(request) for node in view.remote_nodes if node.partitions & partitions]

    def _passing(self, rows: list[Any], names: list[str], condition: Any) -> list[Any]:
        batch = self._build(rows, names)
        positions = arrow.array(range(len(rows)), arrow.uint32())
        marked = batch.append_column(_POSITION, positions).filter(condition)
        return [rows[position] for position in marked.column(_POSITION).to_pylist()]

    def _build(self, rows: list[Any], names: Sequence[str]) -> Any:
        columns = self.source.columns
        positions = arrow.array(range(len(rows)), arrow.uint32())
        arrays = [positions]
        for name in names:
            kind = self.schema.field(name).type
            read = columns.get(name)
            if read is None or name in self._hidden:
                arrays.append(arrow.nulls(len(rows), kind))
            else:
                arrays.append(arrow.array([read(row) for row in rows], kind))
        batch = arrow.RecordBatch.from_arrays(arrays, [_POSITION, *names])
        # The position column preserves the row count even if no columns are selected.
        return batch.select(list(names))


class _OrderedLimit:
    """Decides when ``ORDER BY created_at LIMIT n`` has read enough rows.

    Rows created in the same millisecond as the nth row are needed too, because DataFusion may break
    the tie using other columns.
    """

    def __init__(self, order: Order) -> None:
        self._remaining = order.limit
        self._last_ms: int | None = None

    def is_reached(self, rows: list[Any], chosen: list[Any]) -> bool:
        """Counts a batch towards the limit, and returns whether the scan can stop.

        ``rows`` is the whole batch, and ``chosen`` is the subset that passed the filter.
        """
        if self._last_ms is None:
            if len(chosen) < self._remaining:
                self._remaining -= len(chosen)
                return False
            self._last_ms = chosen[self._remaining - 1].created_at_ms if self._remaining else None
            if self._last_ms is None:
                return True
        return bool(rows) and rows[-1].created_at_ms != self._last_ms


class TableDataset(dataset.Dataset):  # type: ignore[misc]
    """Exposes a ``Table`` as an Arrow dataset with a single fragment."""

    def __init__(self, table: Table) -> None:
        self._table = table

    @property
    def schema(self) -> Any:
        return self._table.schema

    def get_fragments(self, filter: Any = None) -> Iterator["_Fragment"]:
        yield _Fragment(self._table)

    def scanner(self, **options: Any) -> "_Scanner":
        return _Scanner(self._table, options)


class _Fragment(dataset.Fragment):  # type: ignore[misc]
    def __init__(self, table: Table) -> None:
        self._table = table

    @property
    def physical_schema(self) -> Any:
        return self._table.schema

    def scanner(self, schema: Any = None, **options: Any) -> "_Scanner":
        return _Scanner(self._table, options)


class _Scanner:
    """Implements the subset of Arrow's scanner interface that DataFusion uses."""

    def __init__(self, table: Table, options: dict[str, Any]) -> None:
        columns = options.get("columns")
        self._table = table
        self._columns = table.schema.names if columns is None else list(columns)
        condition = options.get("filter")
        if condition is not None and isinstance(condition, arrow.Scalar):
            # The filter was folded into a constant. Like false, NULL matches no rows.
            condition = None if condition.as_py() else dataset.scalar(False)
        self._condition = condition

    @property
    def projected_schema(self) -> Any:
        return self._table.schema_of(self._columns)

    def to_batches(self) -> Iterator[Any]:
        return self._table.batches(self._columns, self._condition)
