"""Determines the order in which a bulk retry processes its invocations.

1. Child workflows and calls with an idempotency key come first. Retrying their caller doesn't start
   them again, so the caller would otherwise receive their old failure.
2. Cancelled and killed invocations come next. Until they have been retried, it isn't known whether
   they will repeat their calls.
3. All other invocations come last.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence

import msgspec

from perdure.admin.api.http.context import Context
from perdure.admin.api.http.job_registry import Matches
from perdure.admin.api.invocations.filters import RESULT, outcome_shown
from perdure.admin.api.invocations.invocation_json import Invocation
from perdure.admin.api.invocations.listing import read_by_id
from perdure.core.ids import InvocationId, format_invocation_id

ReadRows = Callable[[dict[str, str], str | None], Awaitable[tuple[list[Invocation], str | None]]]
"""Takes a query and a cursor, and returns a page of invocations and the next cursor."""

# A job holds this many children in memory to sort them. Any further ones are retried newest first,
# which also puts children before their parents unless they have been retried before.
_SORTED_CHILDREN_MAX = 100_000
_START_DELAY_S = 0.002


class RetryPages:
    """Supplies a retry job with pages of invocation IDs, in the order that they must be retried."""

    def __init__(self, query: dict[str, str], read_rows: ReadRows) -> None:
        self._query = query
        self._read_rows = read_rows
        self._pages = self._read_pages()

    async def read(self, cursor: str | None) -> Matches:
        """Returns the next page of IDs.

        This object tracks its own position, so ``cursor`` is ignored. The returned cursor is just a
        placeholder, which becomes None when there are no pages left.
        """
        ids = await anext(self._pages, None)
        return Matches([], None) if ids is None else Matches(ids, "next")

    async def _read_pages(self) -> AsyncIterator[list[str]]:
        # The job's filter includes the millisecond in which it started. Wait until that has passed,
        # so that the job doesn't match its own reruns.
        await asyncio.sleep(_START_DELAY_S)
        children: dict[str, str] = {}
        async for rows in self._scan(self._query):
            if len(children) < _SORTED_CHILDREN_MAX:
                children |= {row.id: str(row.completed_at) for row in rows if _is_child(row)}
            yield []  # gives the job a chance to stop
        # A child that makes its parent fail completes first, even if both are reruns.
        yield sorted(children, key=children.__getitem__)
        outcomes = {name.strip() for name in self._query[RESULT.name].lower().split(",")}
        for selected in filter(None, (outcomes - {"failed"}, outcomes & {"failed"})):
            async for rows in self._scan({**self._query, RESULT.name: ",".join(sorted(selected))}):
                yield [row.id for row in rows if row.id not in children]

    async def _scan(self, query: dict[str, str]) -> AsyncIterator[list[Invocation]]:
        rows, cursor = await self._read_rows(query, None)
        yield rows
        while cursor is not None:
            rows, cursor = await self._read_rows(query, cursor)
            yield rows


async def order_retries(
    context: Context, targets: Sequence[InvocationId]
) -> list[list[InvocationId]]:
    """Splits ``targets`` into groups, and returns them in the order in which to retry them.

    See the module docstring for the ordering rules.
    """
    documents, _ = await read_by_id(context, targets, None)
    rows = {id: as_invocation(document) for id, document in documents.items()}
    children = {id: row for id, row in rows.items() if _is_child(row)}
    ranks = {id: (0, level) for level, ids in enumerate(_callees_first(children)) for id in ids}
    groups: dict[tuple[int, int], list[InvocationId]] = {}
    for target in targets:
        id = format_invocation_id(target)
        is_stopped = id in rows and outcome_shown(rows[id]) != "failed"
        groups.setdefault(ranks.get(id, (1 if is_stopped else 2, 0)), []).append(target)
    return [groups[rank] for rank in sorted(groups)]


def as_invocation(document: object) -> Invocation:
    """Returns an invocation's summary as a struct, converting it from a dict if necessary.

    This is needed because ``read_by_id`` returns structs for local invocations, but dicts for those
    on other nodes.
    """
    return document if isinstance(document, Invocation) else msgspec.convert(document, Invocation)


def _is_child(row: Invocation) -> bool:
    """Returns whether an invocation may be a child workflow, or a call with an idempotency key.

    Retrying the caller doesn't start such an invocation again.
    """
    if row.invoked_by == "restart_as_new":
        return row.invoked_by_id == row.id  # only a workflow is rerun under its own ID
    # Lists don't show the kind of a handler, so this includes objects as well as workflows.
    has_key = isinstance(row.key, str) or isinstance(row.idempotency_key, str)
    return row.invoked_by == "service" and has_key


def _callees_first(rows: dict[str, Invocation]) -> Iterator[set[str]]:
    remaining = set(rows)
    while remaining:
        callers = {rows[id].invoked_by_id for id in remaining if rows[id].invoked_by_id != id}
        level = remaining - callers or set(remaining)  # reused IDs can form a cycle
        remaining -= level
        yield level
