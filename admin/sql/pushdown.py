"""Predicate pushdown: extracts each scan's filters, order and limit from the optimized plan.

The recognized conditions are comparisons of a column with a literal, IN lists, equalities on one
column joined by OR, IS NOT NULL and LIKE, as well as conjunctions of these. Other conditions are
still applied, but don't narrow the key ranges. A sort with a limit is pushed down only if nothing
between the sort and the scan drops rows.

This module loads DataFusion, so it must be imported lazily.
"""

from collections.abc import Iterator
from typing import Any

import msgspec

from perdure.admin.sql.json_operators import FUNCTIONS
from perdure.admin.sql.key_ranges import (
    ALWAYS,
    LABEL_COLUMN_PREFIX,
    SCOPE_COLUMN,
    Order,
    Restriction,
    Span,
)
from perdure.admin.sql.lazy_imports import arrow
from perdure.admin.sql.lazy_imports import expressions as ast

# A longer IN list causes a full table scan instead of one range per value.
_VALUES_MAX = 10_000
_ORDERED_BY = "created_at"
_MIRRORED = {"<": ">", "<=": ">=", ">": "<", ">=": "<=", "=": "="}


class Scan(msgspec.Struct, frozen=True):
    """A table scan in a query plan."""

    table: str
    restriction: Restriction
    # Every column that the filters use, or None if that can't be determined.
    filter_columns: frozenset[str] | None
    # Set if the scan can stop early because of a sort with a limit.
    order: Order | None
    # True if no row can match the filters.
    is_contradictory: bool
    # True if the first of several filters is a literal.
    begins_with_literal: bool


class _SortWithLimit(msgspec.Struct, frozen=True):
    """An ``ORDER BY column LIMIT n`` clause that is being pushed down the plan towards a scan."""

    column: str
    order: Order


def scans(plan: Any) -> list[Scan]:
    """Returns every table scan in ``plan``, with the filters and order pushed down to it."""
    return list(_walk(plan, [], None))


def _walk(plan: Any, conditions: list[Any], sort: _SortWithLimit | None) -> Iterator[Scan]:
    """Recursively yields the table scans in ``plan``.

    ``conditions`` and ``sort`` are inherited from parent nodes and apply to the output of ``plan``.
    """
    node = _variant(plan)
    inputs = plan.inputs()
    match node:
        case ast.TableScan():
            yield _scan(node, conditions, sort)
            return
        case ast.Filter() if len(inputs) == 1:
            yield from _walk(inputs[0], [*conditions, node.predicate()], None)
            return
        case ast.SubqueryAlias() if len(inputs) == 1:
            yield from _walk(inputs[0], [], sort)
            return
        case ast.Projection() if len(inputs) == 1:
            below = _below_projection(node, sort) if sort is not None else None
            yield from _walk(inputs[0], [], below)
            return
        case ast.Sort() if len(inputs) == 1:
            yield from _walk(inputs[0], [], _sort_with_limit(node))
            return
        case _:
            pass
    for child in inputs:
        yield from _walk(child, [], None)


def _sort_with_limit(node: Any) -> _SortWithLimit | None:
    count = node.get_fetch_val()
    first = node.sort_exprs()[0]
    column = _column(first.expr())
    if count is None or column is None:
        return None
    return _SortWithLimit(column, Order(count, not first.ascending()))


def _below_projection(node: Any, sort: _SortWithLimit) -> _SortWithLimit | None:
    """Rewrites ``sort`` in terms of the input columns of the projection ``node``.

    For example, with ``SELECT created_at AS t``, a sort on ``t`` becomes a sort on ``created_at``.
    Returns None if the sort column is a computed expression.
    """
    for expression in node.projections():
        variant = _variant(expression)
        if isinstance(variant, ast.Column) and variant.name() == sort.column:
            return sort
        if isinstance(variant, ast.Alias) and variant.alias() == sort.column:
            column = _column(variant.expr())
            return _SortWithLimit(column, sort.order) if column is not None else None
    return None


def _scan(node: Any, conditions: list[Any], sort: _SortWithLimit | None) -> Scan:
    equal: dict[str, frozenset[object]] = {}
    unequal: dict[str, frozenset[object]] = {}
    spans: dict[str, Span] = {}
    filters = node.filters()
    for condition in [*filters, *conditions]:
        for part in _conjuncts(condition):
            if (constraint := _allowed_values(part)) is not None:
                column, values = constraint
                known = equal.get(column)
                equal[column] = values if known is None else known & values
            elif (constraint := _excluded_values(part)) is not None:
                column, values = constraint
                unequal[column] = unequal.get(column, frozenset()) | values
            elif (spanned := _span(part)) is not None:
                column, span = spanned
                old = spans.get(column, ALWAYS)
                spans[column] = Span(max(old.lower, span.lower), min(old.upper, span.upper))
    order = sort.order if sort is not None and sort.column == _ORDERED_BY else None
    restriction = Restriction(equal, unequal, spans)
    return Scan(
        node.fqn()[-1],  # The name may be qualified with a catalog and schema.
        restriction,
        _columns(filters),
        order,
        is_contradictory=any(_is_never_true(condition) for condition in filters),
        begins_with_literal=len(filters) > 1 and isinstance(_variant(filters[0]), ast.Literal),
    )


def _conjuncts(condition: Any) -> Iterator[Any]:
    pending = [condition]
    while pending:
        expression = pending.pop()
        node = _variant(expression)
        if isinstance(node, ast.BinaryExpr) and node.op() == "AND":
            pending += (node.left(), node.right())
        else:
            yield expression


def _allowed_values(condition: Any) -> tuple[str, frozenset[object]] | None:
    """Returns ``(column, values)`` if ``condition`` limits a column to fixed values, or None."""
    node = _variant(condition)
    if isinstance(node, ast.InList):
        return None if node.negated() else _in_list(node)
    if isinstance(node, ast.IsNull) and _column(node.expr()) == SCOPE_COLUMN:
        return SCOPE_COLUMN, frozenset((None,))
    if not isinstance(node, ast.BinaryExpr):
        return None
    if node.op() == "OR":
        left, right = _allowed_values(node.left()), _allowed_values(node.right())
        if left is None or right is None or left[0] != right[0]:
            return None
        return left[0], left[1] | right[1]
    if node.op() != "=":
        return None
    for one, other in ((node.left(), node.right()), (node.right(), node.left())):
        column, value = _column(one), _literal(other)
        if column is not None and value is not None:
            return column, frozenset((value,))
    return None


def _excluded_values(condition: Any) -> tuple[str, frozenset[object]] | None:
    """Returns ``(column, values)`` if ``condition`` rejects NULL and these values, or None."""
    node = _variant(condition)
    if isinstance(node, ast.IsNotNull | ast.Like | ast.ILike):
        column = _column(node.expr())
        return None if column is None else (column, frozenset())
    if isinstance(node, ast.InList):
        return _in_list(node) if node.negated() else None
    if not isinstance(node, ast.BinaryExpr) or node.op() not in ("!=", "<>"):
        return None
    for one, other in ((node.left(), node.right()), (node.right(), node.left())):
        column, value = _column(one), _literal(other)
        if column is not None and value is not None:
            return column, frozenset((value,))
    return None


def _in_list(node: Any) -> tuple[str, frozenset[object]] | None:
    column = _column(node.expr())
    values = [_literal(each) for each in node.list()]
    if column is None or None in values or len(values) > _VALUES_MAX:
        return None
    return column, frozenset(values)


def _span(condition: Any) -> tuple[str, Span] | None:
    """Converts a comparison such as ``created_at < T`` to ``(column, matching time interval)``.

    Returns None for any other kind of condition.
    """
    node = _variant(condition)
    if not isinstance(node, ast.BinaryExpr) or node.op() not in _MIRRORED:
        return None
    for one, other, operator in (
        (node.left(), node.right(), node.op()),
        (node.right(), node.left(), _MIRRORED[node.op()]),
    ):
        column, time_ms = _column(one), _time_ms(other)
        if column is not None and time_ms is not None:
            return column, _compared(operator, time_ms)
    return None


def _compared(operator: str, time_ms: int) -> Span:
    match operator:
        case "<":
            return Span(ALWAYS.lower, time_ms)
        case "<=":
            return Span(ALWAYS.lower, time_ms + 1)
        case ">":
            return Span(time_ms + 1, ALWAYS.upper)
        case ">=":
            return Span(time_ms, ALWAYS.upper)
        case _:
            return Span(time_ms, time_ms + 1)


def _is_never_true(condition: Any) -> bool:
    """Returns whether the optimizer has reduced ``condition`` to a constant false or NULL."""
    if not isinstance(_variant(condition), ast.Literal):
        return False
    value = condition.python_value()
    return not (value.as_py() if hasattr(value, "as_py") else value)


def _column(expression: Any) -> str | None:
    node = _variant(expression)
    if isinstance(node, ast.Column):
        return str(node.name())
    if expression.variant_name() != "ScalarFunction":
        return None
    if expression.rex_call_operator() != FUNCTIONS["->>"]:
        return None
    document, key = expression.rex_call_operands()
    name = _literal(key)
    is_label = _column(document) == "labels" and isinstance(name, str)
    return f"{LABEL_COLUMN_PREFIX}{name}" if is_label else None


def _literal(expression: Any) -> object | None:
    """Returns the value of a string or integer literal, or None for any other expression."""
    if not isinstance(_variant(expression), ast.Literal):
        return None
    value = expression.python_value()
    value = value.as_py() if hasattr(value, "as_py") else value
    return value if isinstance(value, str | int) else None


def _time_ms(expression: Any) -> int | None:
    """Returns the value of a millisecond timestamp literal, or None for any other expression."""
    if not isinstance(_variant(expression), ast.Literal):
        return None
    value = expression.python_value()
    if not isinstance(value, arrow.TimestampScalar) or value.type.unit != "ms":
        return None
    time_ms: int | None = value.value
    return time_ms


def _columns(filters: list[Any]) -> frozenset[str] | None:
    """Returns the columns that the filters use, or None if an expression can't be inspected."""
    columns: set[str] = set()
    pending = list(filters)
    while pending:
        node = pending.pop()
        match _variant(node):
            case ast.Column() as column:
                columns.add(column.name())
            case ast.Literal():
                pass  # A literal lists itself as its operand, which would loop forever.
            case None:
                return None
            case _:
                pending.extend(node.rex_call_operands())
    return frozenset(columns)


def _variant(expression: Any) -> Any:
    """Downcasts a DataFusion plan node or expression to its concrete type.

    Returns None if the Python bindings don't support that type.
    """
    try:
        return expression.to_variant()
    except Exception:  # bulkhead: there is no way to check for support in advance
        return None
