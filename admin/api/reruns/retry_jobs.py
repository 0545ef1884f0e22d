"""Runs a bulk retry as a job, which has to sort its whole selection before it starts."""

import asyncio
import heapq
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from itertools import islice

import msgspec

from perdure.access.caller import Caller
from perdure.admin.api.http.context import Context
from perdure.admin.api.http.job_registry import Matches, Note, ReadPage
from perdure.admin.api.http.requests import parse_invocation
from perdure.admin.api.invocations.filters import outcome_shown
from perdure.admin.api.invocations.invocation_json import Invocation
from perdure.admin.api.invocations.listing import read_by_id
from perdure.admin.api.reruns.bulk_retry import BulkRetry
from perdure.admin.api.reruns.retry_decision import (
    INCLUDED_BY,
    NEEDS_REVIEW,
)
from perdure.admin.api.reruns.retry_messages import RetryVerdict
from perdure.admin.api.reruns.retry_order import RetryPosition, read_positions
from perdure.core.limits import BATCH_INVOCATIONS_MAX


class RetryJob:
    """Supplies a job with its pages of IDs, and with the operation to apply to them.

    Args:
        read_matches: Reads the selection, in any order.
        selects: Returns whether the selection includes an invocation.
    """

    def __init__(
        self,
        context: Context,
        retry: BulkRetry,
        read_matches: ReadPage,
        selects: Callable[[Invocation], bool],
        viewer: Caller | None,
    ) -> None:
        self._context = context
        self._retry = retry
        self._read_matches = read_matches
        self._selects = selects
        self._viewer = viewer
        self._pages = self._read_pages()
        # The errors of invocations whose position is unknown. Retrying them could break the order.
        self._unplaced: dict[str, str] = {}

    async def read(self, cursor: str | None) -> Matches:
        """Returns the next page of IDs.

        This object tracks its own position, so ``cursor`` is ignored. The returned cursor is just a
        placeholder, which becomes None when there are no pages left.
        """
        ids = await anext(self._pages, None)
        return Matches([], None) if ids is None else Matches(ids, "next")

    async def apply(self, ids: Sequence[str]) -> list[Note]:
        """Retries one batch, and reports its failures, skips and warnings."""
        self._context.check_accepting()
        notes = [Note(id, "failed", self._unplaced[id]) for id in ids if id in self._unplaced]
        verdicts = await self._retry.run([id for id in ids if id not in self._unplaced])
        ids_above = dict.fromkeys(id for each in verdicts for id in each.caller_ids)
        callers, _ = await read_by_id(
            self._context, [*map(parse_invocation, ids_above)], self._viewer
        )
        advice = self._find_unselected_callers(verdicts, callers)
        for each in verdicts:
            id, code = each.id, each.skip
            visible = tuple(caller for caller in each.caller_ids if caller in callers)
            if each.error:
                notes.append(Note(id, "failed", each.error))
            elif code == "left_to_caller" and id in advice:
                notes.append(
                    Note(id, "skipped", advice[id], "unselected_caller", True, None, visible)
                )
            elif code is not None:
                reason = each.explain_skip(from_failure=self._retry.is_from_failure)
                include = INCLUDED_BY.get(code)
                notes.append(
                    Note(id, "skipped", reason, code, code in NEEDS_REVIEW, include, visible)
                )
            elif id in advice:  # The batch was retried without this caller's input.
                notes.append(Note(id, "warning", advice[id], "unselected_caller", True))
            notes += (
                Note(id, "warning", risk.reason, risk.code, risk.code in NEEDS_REVIEW)
                for risk in each.list_warnings()
            )
            notes += (Note(callee, "callee") for callee in each.callee_ids)
            if each.run_id:
                notes.append(Note(id, "rerun", new_id=each.run_id))
        return notes

    async def _read_pages(self) -> AsyncIterator[list[str]]:
        # Batches are sorted separately and then merged, so that sorting never blocks the node.
        batches: list[list[RetryPosition]] = []
        cursor: str | None = None
        while True:
            ids, cursor = await self._read_matches(cursor)
            for start in range(0, len(ids), BATCH_INVOCATIONS_MAX):
                batch = ids[start : start + BATCH_INVOCATIONS_MAX]
                batches.append(await read_positions(self._context, batch))
                self._unplaced |= {each.id: each.error for each in batches[-1] if each.error}
            if cursor is None:
                break
            await asyncio.sleep(0)
            yield []  # gives the job a chance to stop
        merged = heapq.merge(*batches, key=lambda each: each.rank)
        while page := [each.id for each in islice(merged, BATCH_INVOCATIONS_MAX)]:
            yield page

    def _find_unselected_callers(
        self, verdicts: list[RetryVerdict], documents: Mapping[str, object]
    ) -> dict[str, str]:
        """Finds the invocations that the job would silently miss, and maps their IDs to messages.

        A failed call isn't retried directly if retrying its caller would repeat it. If the job
        doesn't include that caller, nothing repeats the call.
        """
        pending = [(each.id, caller) for each in verdicts for caller in each.caller_ids]
        advice: dict[str, str] = {}
        for id, caller_id in pending:
            name = "that you can't access"
            if (document := documents.get(caller_id)) is not None:
                caller = msgspec.convert(document, Invocation)  # other nodes send dicts
                if self._selects(caller) or outcome_shown(caller) in (None, "succeeded"):
                    continue
                name = f"in {caller.service}/{caller.handler}"
            advice[id] = (
                f"a call has to be retried through its failed caller {name}, but this job doesn't "
                "select that caller: retry it too"
            )
        return advice
