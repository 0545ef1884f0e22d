"""Marks the listed invocations that are held up by a failing or paused call on another node.

A leader finds only the blockers in its own partitions, so the node that assembles a page completes
the search. It looks up one level of calls at a time, for all rows together.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import msgspec

from perdure.admin.api.invocations.wait_graph import (
    LINKS_MAX,
    Link,
    awaited_by,
    blocker_of,
    search_locally,
)
from perdure.core.ids import InvocationId, parse_invocation_id

LookUp = Callable[[Sequence[InvocationId]], Awaitable[tuple[dict[str, object], list[int]]]]
"""Returns summaries by ID, and the partitions that couldn't be read."""

# For each page. The web UI refreshes its lists, so they have to stay cheap.
_LOOKUPS_MAX = 1_000


async def mark_blockers(rows: Sequence[dict[str, Any]], look_up: LookUp) -> None:
    """Sets ``blocker`` in the status reason of each row that is held up."""
    waiting = {row["id"]: row for row in rows if row.get("reason", {}).get("waits_for")}
    links = await _read_awaited([*map(_to_link, waiting.values())], look_up)
    for id, row in waiting.items():
        if blocker := blocker_of(search_locally(links[id], links.get)):
            row["reason"]["blocker"] = blocker


async def _read_awaited(level: list[Link], look_up: LookUp) -> dict[str, Link]:
    """Returns the given invocations and those that they wait for, directly or not, by ID."""
    links, left = {link.id: link for link in level}, _LOOKUPS_MAX
    for _ in range(LINKS_MAX):
        awaited = dict.fromkeys(id for link in level for id in awaited_by(link) if id not in links)
        if not (ids := [*awaited][:left]):
            break
        left -= len(ids)
        found, missing = await look_up([*map(parse_invocation_id, ids)])
        level = [*map(_to_link, found.values())]
        links.update((link.id, link) for link in level)
        if missing:
            break  # a leader that hangs would delay every further level too
    return links


def _to_link(row: object) -> Link:
    return msgspec.convert(row, Link, from_attributes=True)
