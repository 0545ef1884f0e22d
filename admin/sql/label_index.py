"""Key ranges in the ``labels`` index, for filters such as ``labels->>'customer' = 'acme'``.

An invocation has one value per label, so it appears at most once in the ranges for that label.
"""

from collections.abc import Collection, Sequence

from perdure.admin.sql.key_ranges import LABEL_COLUMN_PREFIX, Range, Restriction, texts_in
from perdure.admin.sql.read_view import ReadView
from perdure.admin.sql.status_index import creation_span
from perdure.admin.sql.target_index import object_range
from perdure.engine.tables.labels import label_prefix
from perdure.engine.tables.partition_store import TableId

_TABLE = bytes((TableId.LABELS,))


def label_ranges(scan: Restriction, partitions: Collection[int]) -> list[list[Range]]:
    """Returns a list of index ranges for each label that the scan filters on.

    The lists are alternatives: any one of them covers all matching rows.
    """
    span = creation_span(scan)
    return [
        [
            object_range(partition, _TABLE + label_prefix(name, value), span)
            for partition in sorted(partitions)
            for value in texts_in(values)
            if span.lower < span.upper
        ]
        for column, values in sorted(scan.equal.items())
        if (name := column.removeprefix(LABEL_COLUMN_PREFIX)) != column
    ]


def narrowest(view: ReadView, choices: Sequence[list[Range]]) -> list[Range]:
    """Returns the item of ``choices`` whose key ranges contain the fewest rows.

    The choices are scanned side by side until one of them ends, so large ones aren't read in full.
    """
    if len(choices) == 1:
        return choices[0]
    scans = [view.scan(ranges) for ranges in choices]
    counts = [0] * len(choices)
    while True:
        behind = counts.index(min(counts))
        batch = next(scans[behind], None)
        if batch is None:
            return choices[behind]
        counts[behind] += len(batch)
