"""Finds an invocation's children: the invocations that it started or attached to.

Children aren't indexed, because maintaining an index would slow down every call. They are read from
the parent's journal instead, one page at a time.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from typing import Any, Literal

import msgspec
from msgspec import UNSET

from perdure.admin.api.http.context import Context
from perdure.admin.api.http.forwarding import ForwardRequest
from perdure.admin.api.http.json_types import Count, Given, format_time, given
from perdure.admin.api.invocations.awaited import attached_to, target_of
from perdure.admin.api.invocations.call_results import FindResult, result_finder
from perdure.admin.api.invocations.listing import read_by_id
from perdure.admin.api.invocations.reading import InvocationReader
from perdure.admin.api.invocations.reason_json import Reason
from perdure.admin.api.invocations.status_reason import reason_of_result
from perdure.admin.api.invocations.wait_graph import Link
from perdure.admin.invocation_status import PublicStatus
from perdure.core.errors import PerdureError
from perdure.core.ids import (
    InvocationId,
    PartitionId,
    format_invocation_id,
    parse_invocation_id,
    partition_key_of,
    partition_of,
)
from perdure.core.limits import INSPECTION_BYTES_PER_ITERATION
from perdure.engine.outcomes import missing_result
from perdure.engine.tables.invocations import Failure, Inboxed, Scheduled
from perdure.engine.tables.journal import Entry
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType
from perdure.proto.journal_commands import decode_entry

ChildKind = Literal["call", "send", "attach"]

_PAGE_ENTRIES = 400
# Journal entries and invocations that are read without yielding to the event loop.
_ENTRIES_PER_ITERATION, _LINKS_PER_ITERATION = 50, 16

_KINDS: dict[int, ChildKind] = {
    MessageType.CALL_COMMAND: "call",
    MessageType.ONE_WAY_CALL_COMMAND: "send",
    MessageType.ATTACH_INVOCATION_COMMAND: "attach",
}
_WORK = (*_KINDS, MessageType.RUN_COMMAND)
_NOT_FOUND = "it is no longer retained, or has not been delivered yet"
_MISSING_RESULT = "its result had expired, or there was no such invocation"


class Child(msgspec.Struct, kw_only=True):
    """An invocation that the parent called, sent a one-way call to, or attached to.

    - `index` is the position of that operation in the parent's journal.
    - `result_index` is the position of its result, once there is one.
    - `is_retained` is false if the child is no longer stored.
    - `status` and `reason` come from the result in the parent's journal, if there is one, so they
      remain available after the child has been deleted.
    - `unknown` explains why `status` is missing.
    """

    index: Count
    kind: ChildKind
    id: Given[str] = UNSET
    target: Given[str] = UNSET
    status: Given[PublicStatus] = UNSET
    reason: Given[Reason] = UNSET
    result_index: Given[Count] = UNSET
    is_retained: Given[bool] = UNSET
    unknown: Given[str] = UNSET

    def to_link(self) -> Link:
        """Converts the child to a link in a wait chain."""
        return Link(
            id=self.id or "",
            target=self.target,
            status=self.status,
            reason=self.reason,
            unknown=self.unknown,
        )


class Children(msgspec.Struct, kw_only=True):
    """The child invocations in one page of a journal. The next page starts at `next_from`.

    `last_started` is the index of the last entry in this page that started a step or call.
    """

    children: list[Child]
    next_from: Given[Count] = UNSET
    last_started: Given[Count] = UNSET


class _Result(msgspec.Struct, frozen=True):
    index: int
    appended_at_ms: int
    message: Any


class ChildReader:
    """Finds child invocations in their parent's journal, and looks up their current status.

    Use a new reader for each request or scan. It remembers which partitions failed to respond, and
    doesn't query them again.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._unavailable: set[int] = set()

    async def read(self, parent: InvocationId, indexes: Sequence[int]) -> Children:
        """Returns the children recorded at the given indexes of the parent's journal.

        This node must lead the parent's partition, and ``indexes`` must be sorted.
        """
        page, position = Children(children=[]), 0
        while position < len(indexes):
            find_result = await result_finder(self._context, parent)
            store = self._context.gateway.store(partition_key_of(parent))
            if indexes[position] >= _journal_length(store, parent):
                break
            part = indexes[position : position + _ENTRIES_PER_ITERATION]
            position += _read_calls(page, store, parent, part, find_result)
            await asyncio.sleep(0)
        links = await self.read_links(each.id for each in page.children if each.id)
        for child in page.children:
            _add_state(child, links.get(child.id or ""))
        return page

    async def read_page(self, parent: InvocationId, start: int) -> Children:
        """Returns the child invocations recorded in one page of the parent's journal.

        The page begins at index ``start``. This node must lead the parent's partition.
        """
        end = start + _PAGE_ENTRIES
        page = await self.read(parent, range(start, end))
        store = self._context.gateway.store(partition_key_of(parent))
        if end < _journal_length(store, parent):
            page.next_from = end
        return page

    async def read_pages(self, parent: str) -> AsyncIterator[Children]:
        """Yields all of an invocation's children, one page at a time.

        If another node leads the parent's partition, the pages are fetched from it. Iteration ends
        early, without an error, if that node fails to return one.
        """
        id = parse_invocation_id(parent)
        partition = self._partition_of(id)
        start: Given[int] = 0
        while start is not UNSET and partition not in self._unavailable:
            if self._context.forwarder.is_local(partition):
                page = await self.read_page(id, start)
            elif (remote := await self._request_page(partition, parent, start)) is not None:
                page = remote
            else:
                return
            yield page
            start = page.next_from

    async def read_links(self, ids: Iterable[str]) -> dict[str, Link]:
        """Looks up the current status of several invocations, and returns the results by ID.

        Invocations that don't exist are omitted. Each remote partition is sent a single request. If
        it doesn't respond, its invocations are returned with an explanation in ``Link.unknown``.
        """
        reader, links = InvocationReader(self._context), dict[str, Link]()
        remote: dict[InvocationId, str] = {}
        for count, text in enumerate(ids, 1):
            if count % _LINKS_PER_ITERATION == 0:
                await asyncio.sleep(0)
            id = parse_invocation_id(text)
            if not self._context.forwarder.is_local(self._partition_of(id)):
                remote[id] = text
            elif (link := reader.link(text)) is not None:
                links[text] = link
        if asked := [id for id in remote if self._partition_of(id) not in self._unavailable]:
            rows, missing = await read_by_id(self._context, asked, None)
            self._unavailable.update(missing)
            for text, row in rows.items():
                links[text] = msgspec.convert(row, Link, from_attributes=True)
        for id, text in remote.items():
            if (partition := self._partition_of(id)) in self._unavailable:
                unknown = f"the leader of partition {partition} is not responding"
                links[text] = Link(id=text, unknown=unknown)
        return links

    async def _request_page(self, partition: int, parent: str, start: int) -> Children | None:
        target = f"/perdure/invocations/{parent}/children?from={start}"
        request = ForwardRequest(partition, "GET", target)
        try:
            return msgspec.convert(await self._context.forwarder.query_leader(request), Children)
        except PerdureError:  # A lookup by ID decides whether the partition is unavailable.
            return None

    def _partition_of(self, id: InvocationId) -> PartitionId:
        return partition_of(partition_key_of(id), self._context.gateway.partition_count)


def _journal_length(store: PartitionStore, id: InvocationId) -> int:
    row = store.invocations.get(id)
    return 0 if row is None or isinstance(row, Scheduled | Inboxed) else row.progress.journal_length


def _read_calls(
    page: Children,
    store: PartitionStore,
    parent: InvocationId,
    indexes: Sequence[int],
    find_result: FindResult,
) -> int:
    """Adds the children recorded at the given journal indexes to a page.

    Returns the number of indexes that were read, stopping early if the entries are large.
    """
    read_bytes = 0

    def read_result(completion: int) -> _Result | None:
        nonlocal read_bytes
        index = find_result(completion)
        if index is None or (entry := store.journal.get(parent, index_suffix(index))) is None:
            return None
        read_bytes += len(entry.payload)
        message = decode_entry(entry.type, entry.payload)
        is_result = isinstance(message, pb.NotificationMessage)  # unless a rerun has replaced it
        return _Result(index, entry.appended_at_ms, message) if is_result else None

    for count, index in enumerate(indexes):
        if read_bytes > INSPECTION_BYTES_PER_ITERATION:
            return count
        if (entry := store.journal.get(parent, index_suffix(index))) is None:
            break
        read_bytes += len(entry.payload)
        if entry.type in _WORK:
            page.last_started = index
        if entry.type in _KINDS and (message := decode_entry(entry.type, entry.payload)):
            page.children.append(_child_of(index, entry, message, read_result))
    return len(indexes)


def _child_of(
    index: int, entry: Entry, message: Any, read_result: Callable[[int], _Result | None]
) -> Child:
    child = Child(index=index, kind=_KINDS[entry.type])
    if child.kind == "attach":
        child.id = given(attached_to(message))
    else:
        child.target = target_of(message)
        if entry.call is not None and entry.call.own_child is not None:
            child.id = format_invocation_id(entry.call.own_child)
        elif joined := read_result(message.invocation_id_notification_idx):
            child.id = joined.message.invocation_id or UNSET
    if child.kind != "send" and (result := read_result(message.result_completion_id)):
        failure = None
        if result.message.WhichOneof("result") == "failure":
            failure = Failure(result.message.failure.code, result.message.failure.message)
        child.result_index = result.index
        if failure and child.id and failure == missing_result(parse_invocation_id(child.id)):
            child.unknown = _MISSING_RESULT  # The child itself may well have succeeded.
        else:
            child.status = "completed"
            child.reason = reason_of_result(failure, format_time(result.appended_at_ms))
    return child


def _add_state(child: Child, link: Link | None) -> None:
    """Updates a child found in its parent's journal with the child's current status.

    ``link`` is the result of looking up the child, or None if the child wasn't found.
    """
    if link is None:
        if child.id:
            child.is_retained = False
        if child.status is UNSET and child.unknown is UNSET:
            child.unknown = _NOT_FOUND if child.id else "it has not been delivered yet"
        return
    child.target = child.target or link.target
    # The child's record is more precise, unless it was rerun or its caller abandoned it.
    has_same_end = link.status == "completed" and _has_succeeded(link) == _has_succeeded(child)
    if child.status is UNSET or has_same_end:
        child.status, child.reason, child.unknown = link.status, link.reason, link.unknown


def _has_succeeded(invocation: Link | Child) -> bool:
    return invocation.reason is not UNSET and invocation.reason.code == "succeeded"
