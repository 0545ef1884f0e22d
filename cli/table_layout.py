"""Plain-text table layout. Cells are truncated rather than wrapped, so each row is one line."""

from collections.abc import Sequence

from rich.cells import cell_len, set_cell_size

Table = Sequence[Sequence[str]]
"""Rows of cells. All rows have the same length."""

# Cells up to this width are never truncated, which covers IDs, timestamps and most names.
_WHOLE_CELL_WIDTH = 40
# If the last column contains prose, it may be truncated to this width to make the rows fit.
_SENTENCE_WIDTH = 12
# When output isn't a terminal, a wider cell shifts the rest of its row without widening its column.
_ALIGNED_CELL_WIDTH = 80
_GAP = "  "


def fit(table: Table, line_width: int) -> Table:
    """Truncates the longest cells so that each row fits in ``line_width``.

    Rows can still be wider than that, because short cells are never truncated.
    """
    room = line_width - len(_GAP) * (len(table[0]) - 1)
    widths = [max(map(cell_len, column)) for column in zip(*table, strict=True)]
    least = [_WHOLE_CELL_WIDTH] * len(widths)
    if any(" " in row[-1] for row in table):
        least[-1] = _SENTENCE_WIDTH
    for limit in range(room, min(least) - 1, -1):
        limits = [max(limit, each) for each in least]
        if sum(map(min, widths, limits)) <= room:
            return [list(map(_cut_cell, row, limits)) for row in table]
    return cut(table, _WHOLE_CELL_WIDTH)


def cut(table: Table, width: int) -> Table:
    """Truncates cells that are wider than ``width``, ending them with an ellipsis."""
    return [[_cut_cell(cell, width) for cell in row] for row in table]


def align(table: Table, line_width: int = _ALIGNED_CELL_WIDTH) -> list[str]:
    """Pads cells into aligned columns, and returns one line per row.

    Cells wider than ``line_width`` are ignored when computing column widths.
    """
    widths = [
        max((width for width in map(cell_len, column) if width <= line_width), default=0)
        for column in zip(*table, strict=True)
    ]
    return [
        _GAP.join(
            cell + " " * (width - cell_len(cell)) for cell, width in zip(row, widths, strict=True)
        ).rstrip()
        for row in table
    ]


def _cut_cell(text: str, width: int) -> str:
    return text if cell_len(text) <= width else f"{set_cell_size(text, width - 1).rstrip()}…"
