"""Coordinates a bulk retry, on the node that received the request.

Leaders decide and act without waiting (``retries.py``). This module submits the invocations to them
in order, repeats each failed compensation once, and waits for it before it submits the caller
again. Nothing here is stored: after a crash, another bulk retry picks up the remaining work.
"""

import asyncio
from collections.abc import Collection, Sequence

from msgspec.structs import replace

from perdure.admin.api.http.context import Context
from perdure.admin.api.http.requests import parse_invocation
from perdure.admin.api.invocations.compensations import Cleanup
from perdure.admin.api.invocations.listing import read_by_id
from perdure.admin.api.invocations.retries import RetryOptions, RetryVerdict, submit
from perdure.admin.api.invocations.retry_decision import Includable
from perdure.admin.api.invocations.retry_order import read_positions, split_into_rounds
from perdure.admin.api.invocations.started_steps import uses_at_most_once
from perdure.core.retry import Backoff
from perdure.node.access.caller import Caller

# How long each batch waits for compensations. This is well within the command line's timeout.
_CLEANUP_WAIT_S = 30
# The test fixture skips only those waits that are shorter than half a second.
_POLL_MS_MIN, _POLL_MS_MAX = 20, 400


class BulkRetry:
    """One bulk retry, which may consist of several batches.

    ``viewer`` limits which invocations may be selected (see ``acting_viewer``).
    """

    def __init__(
        self,
        context: Context,
        deployment: str,
        include: Collection[Includable],
        viewer: Caller | None,
        *,
        dry_run: bool = False,
    ) -> None:
        self._context = context
        self._viewer = viewer
        self._options = RetryOptions(deployment=deployment, include=(*include,), dry_run=dry_run)
        self._deadline = 0.0
        # The compensations that have had their one retry, as ``(origin_id, is_saga)``.
        self._tried: set[tuple[str, bool]] = set()
        # Maps each invocation that was rerun from a compensation to that rerun.
        self._resumed: dict[str, str] = {}
        # The invocations that were found to be worth retrying once they have been compensated.
        self._wanted: set[str] = set()
        # The objects with a call that is still compensating, which later calls must not overtake.
        self._held_locks: set[str] = set()

    async def run(self, ids: Sequence[str]) -> list[RetryVerdict]:
        """Retries one batch, and returns a verdict for each distinct ID."""
        context, verdicts = self._context, list[RetryVerdict]()
        if self._viewer is not None:
            known, _ = await read_by_id(context, [*map(parse_invocation, ids)], self._viewer)
            unknown = (id for id in ids if id not in known)
            verdicts += (RetryVerdict(id, error=f"there is no invocation {id}") for id in unknown)
            ids = [*known]
        self._options = replace(self._options, uses_at_most_once=await uses_at_most_once(context))
        self._deadline = asyncio.get_running_loop().time() + _CLEANUP_WAIT_S
        for positions in split_into_rounds(await read_positions(context, ids)):
            locks: dict[str, str] = {}
            for each in positions:
                if each.error:
                    verdicts.append(RetryVerdict(each.id, error=each.error))
                elif each.lock in self._held_locks:
                    verdicts.append(RetryVerdict(each.id, skip="compensating"))
                else:
                    locks[each.id] = each.lock
            for verdict in await self._retry([*locks], self._options):
                verdicts.append(verdict)
                if verdict.skip == "compensating" and locks[verdict.id]:
                    self._held_locks.add(locks[verdict.id])
        return verdicts

    async def _retry(self, ids: list[str], options: RetryOptions) -> list[RetryVerdict]:
        """Retries invocations that don't depend on each other, each after its compensations."""
        latest = await self._submit(ids, options)
        if options.dry_run:
            return latest
        verdicts = {each.id: each for each in latest}
        backoff = Backoff(_POLL_MS_MIN, _POLL_MS_MAX)
        while True:
            due = {
                each: None
                for verdict in latest
                for each in verdict.due
                if not self._was_tried(each)
            }
            for verdict in latest:
                if verdict.skip == "compensating" and any(map(self._was_tried, verdict.due)):
                    verdict.skip = "compensation_failed"
            started = (verdict for verdict in latest if verdict.run_id)
            self._tried.update((verdict.origin_id, False) for verdict in started)
            await self._compensate([each for each in due if not self._was_tried(each)])
            waiting = [verdict.id for verdict in latest if verdict.skip == "compensating"]
            if not waiting or asyncio.get_running_loop().time() >= self._deadline:
                return [*verdicts.values()]
            await asyncio.sleep(backoff.next_delay_ms() / 1000)
            latest = await self._submit(waiting, options)
            verdicts.update((each.id, each) for each in latest)

    def _was_tried(self, cleanup: Cleanup) -> bool:
        return (cleanup.origin_id, cleanup.is_saga) in self._tried

    async def _compensate(self, due: list[Cleanup]) -> None:
        """Starts compensations. One that can't be started stays due, which blocks its caller."""
        self._tried.update((each.origin_id, each.is_saga) for each in due)
        sagas = [each.id for each in due if each.is_saga]
        for verdict in await submit(self._context, sagas, replace(self._options, resumes=True)):
            if verdict.run_id:
                self._resumed[verdict.id] = verdict.run_id
        if calls := [each.id for each in due if not each.is_saga]:
            await self._retry(calls, self._options)

    async def _submit(self, ids: list[str], options: RetryOptions) -> list[RetryVerdict]:
        """Submits invocations or, for those whose sagas were resumed, the resulting reruns."""
        runs = {id: self._resumed.get(id, id) for id in ids}
        options = replace(options, wanted_ids=tuple(runs[id] for id in ids if id in self._wanted))
        submitted = await submit(self._context, dict.fromkeys(runs.values()), options)
        by_run = {each.id: each for each in submitted}
        verdicts = [replace(by_run[run], id=id) for id, run in runs.items()]
        for verdict in verdicts:
            if verdict.skip == "compensating":
                self._wanted.add(verdict.id)
            elif verdict.skip == "unfinished" and verdict.id in self._resumed:
                verdict.skip = "compensating"
        return verdicts
