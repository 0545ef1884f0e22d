"""Root cause analysis, which finds the nested call that blocks an invocation or made it fail.

The search in ``wait_graph`` follows only the few calls that an invocation's status reason lists, so
it could miss one failing child among a thousand. The searches here read every call. That can be
slow, so they run in the background (see ``BackgroundScans``).
"""

from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator
from itertools import pairwise

from msgspec import UNSET

from perdure.admin.api.http.context import Context
from perdure.admin.api.invocations.child_reading import Child, ChildReader
from perdure.admin.api.invocations.wait_graph import (
    LINKS_MAX,
    Link,
    awaited_by,
    has_unnamed_waits,
    must_wait,
    urgency_of,
)
from perdure.admin.error_patterns import without_ciphertext

DESCENDANTS_MAX = 100_000
"""The maximum number of unfinished descendants that are searched."""

# After this many journals, a journal is read only if its reason omits some awaited calls.
_JOURNALS_MAX = 64
_BATCH = 100


async def find_leads(context: Context, start: Link) -> AsyncGenerator[dict[str, str], None]:
    """Searches the nested calls of ``start`` for the one that most needs an operator's attention.

    Repeatedly yields the path to the best candidate so far. If there is a deadlock, the final path
    leads to the deadlock instead.

    A path through the invocations A, B and C is represented as ``{A: B, B: C}``, which is the form
    that ``traverse`` accepts as ``leads``.
    """
    graph = _Descendants(start)
    async for _ in graph.explore(ChildReader(context)):
        yield dict(pairwise(graph.path_to(graph.worst)))
    async for _ in graph.drop_free():
        yield dict(pairwise(graph.path_to(graph.worst)))
    if deadlock := graph.path_to_deadlock():
        yield dict(pairwise(deadlock))


async def trace_failure(context: Context, start: Link) -> AsyncGenerator[list[Link], None]:
    """Traces the failure of ``start`` through its nested calls, to find where the error began.

    Repeatedly yields the path found so far: a list that begins with ``start``, in which each
    invocation called the next. The last path ends at the most likely cause, unless it was cut off
    at ``LINKS_MAX`` entries.
    """
    reader, links = ChildReader(context), [start]
    while len(links) < LINKS_MAX and (reason := links[-1].reason) and reason.code == "failed":
        error = without_ciphertext(reason.error or "")
        quoted: Child | None = None
        latest: Child | None = None
        last_started = 0
        async for page in reader.read_pages(links[-1].id):
            last_started = page.last_started or last_started
            for child in filter(_has_failed, page.children):
                # A ``gather`` propagates its first failure, but a retry loop propagates its last.
                if _is_quoted(child, error) and (quoted is None or _follows(child, quoted)):
                    quoted = child
                if child.reason and child.reason.code != "cancelled":
                    latest = max(latest or child, child, key=lambda each: each.result_index or 0)
            yield links
        # A handler that started more work after a failure has dealt with that failure.
        is_unhandled = latest is not None and (latest.result_index or 0) > last_started
        cause = quoted or (latest if is_unhandled else None)
        if cause is None or any(link.id == cause.id for link in links):
            return
        links = [*links, cause.to_link()]
        yield links


def _has_failed(child: Child) -> bool:
    has_result = child.id and child.result_index
    return bool(has_result and child.reason and child.reason.code != "succeeded")


def _is_quoted(child: Child, error: str) -> bool:
    """Returns whether the parent's ``error`` contains the child's error message."""
    if child.reason and child.reason.code == "cancelled":  # SDKs use both spellings
        return error in ("canceled", "cancelled")
    message = child.reason and (child.reason.error or child.reason.code)
    return bool(message and without_ciphertext(message) in error)


def _follows(child: Child, other: Child) -> bool:
    """Returns whether ``child`` is a likelier cause of the parent's failure than ``other``.

    Both calls failed with the error that the parent reports. If ``child`` started after ``other``
    had failed, it is taken to be a retry, and is preferred. Among concurrent calls, the first to
    fail is preferred.
    """
    is_retry = child.index > (other.result_index or 0)
    return is_retry or (child.result_index or 0) < (other.result_index or 0)


class _Descendants:
    """A breadth-first search of an invocation's unfinished descendants."""

    def __init__(self, start: Link) -> None:
        # The most urgent invocation found so far. Ties go to the one nearest the start.
        self.worst = start.id
        self._urgency = urgency_of(start.reason)
        self._queue = deque([(start, 1)])
        self._parents: dict[str, str | None] = {start.id: None}
        self._blockers: dict[str, set[str]] = {}  # what each invocation can't continue without
        self._blocked: dict[str, list[str]] = {}  # the inverse of ``_blockers``
        self._journals = 0

    async def explore(self, reader: ChildReader) -> AsyncIterator[None]:
        """Builds the graph of unfinished descendants, yielding regularly so other tasks can run."""
        while self._queue and len(self._parents) < DESCENDANTS_MAX:
            batch = [self._queue.popleft() for _ in range(min(len(self._queue), _BATCH))]
            named = [(link, depth, id) for link, depth in batch for id in awaited_by(link)]
            for offset in range(0, len(named), _BATCH):
                edges = named[offset : offset + _BATCH]
                links = await reader.read_links(id for _, _, id in edges)
                for link, depth, id in edges:
                    if id in links:
                        self._add(link, depth, links[id])
                yield
            for link, depth in batch:
                if self._needs_journal(link):
                    self._journals += 1
                    async for page in reader.read_pages(link.id):
                        for child in page.children:
                            if child.id and child.kind != "send":
                                self._add(link, depth, child.to_link())
                        yield
            yield

    async def drop_free(self) -> AsyncIterator[None]:
        """Prunes ``_blockers`` until only invocations blocked by a deadlock remain.

        Yields regularly so that other tasks can run.
        """
        free = [id for id in self._parents if id not in self._blockers]
        for count, id in enumerate(free, 1):
            for waiter in self._blocked.get(id, ()):
                self._blockers[waiter].remove(id)
                if not self._blockers[waiter]:
                    del self._blockers[waiter]
                    free.append(waiter)
            if count % (10 * _BATCH) == 0:
                yield

    def path_to(self, id: str) -> list[str]:
        path = [id]
        while (parent := self._parents[path[-1]]) is not None:
            path.append(parent)
        return path[::-1]

    def path_to_deadlock(self) -> list[str]:
        """Returns a path that ends in a cycle, or an empty list if there is no deadlock.

        ``drop_free`` must have run first. A very long path is cut off before the cycle closes.
        """
        first = next((id for id in self._parents if id in self._blockers), None)
        if first is None:
            return []
        path = self.path_to(first)
        while len(path) <= LINKS_MAX and path[-1] not in path[:-1]:
            path.append(min(self._blockers[path[-1]]))
        return path

    def _needs_journal(self, link: Link) -> bool:
        """Returns whether to read an invocation's journal to find more of its calls.

        Only running and suspended invocations qualify. Once ``_JOURNALS_MAX`` journals have been
        read, a journal is read only if the status reason doesn't list everything that is awaited.
        """
        if link.status not in ("running", "suspended"):
            return False
        return has_unnamed_waits(link) or self._journals < _JOURNALS_MAX

    def _add(self, parent: Link, depth: int, link: Link) -> None:
        if link.status in (UNSET, "completed") or len(self._parents) >= DESCENDANTS_MAX:
            return
        if must_wait(parent, link.id) and link.id not in self._blockers.get(parent.id, ()):
            self._blockers.setdefault(parent.id, set()).add(link.id)
            self._blocked.setdefault(link.id, []).append(parent.id)
        if link.id in self._parents:
            return
        self._parents[link.id] = parent.id
        if depth + 1 < LINKS_MAX:
            self._queue.append((link, depth + 1))
        if (urgency := urgency_of(link.reason)) > self._urgency:
            self.worst, self._urgency = link.id, urgency
