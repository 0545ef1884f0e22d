"""Plays a scenario: first its actions, then the repair phase, then a final inspection.

In the repair phase, the operator does what the manual says: resume what is paused, answer the
questions that handlers have asked, start a worker on a missing host, fix the bug, and retry what
has failed. Nothing is ever killed, so an invocation that would wait forever stays visible.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from tests.simulation.harness.product import scenario as s
from tests.simulation.harness.product.backend import Backend
from tests.simulation.harness.product.ledger import Event, Kind, Record
from tests.simulation.harness.product.operator import QUESTIONS, Operator
from tests.simulation.harness.product.program import RETENTION_S, SECRET, SHARED, World
from tests.simulation.harness.product.stored_rows import tables_containing

from perdure import Rewind, TerminalError, Unreachable
from perdure.core.limits import LATE_ANSWER_MS

_POLL_S = 6
_PATIENCE_S = 70  # without any progress; longer than all sleeps, delays and backoffs
_REPAIR_S_MAX = RETENTION_S - 60  # records must not expire before the final inspection
_RETRIES_MAX = 2  # some failures are permanent, such as a child that always misses its deadline
_EXPIRY_PERIODS_MAX = 3  # some keys are checked only once in each retention period
# Objects, promises of workflows that never ran, configuration and bookkeeping don't expire. Old
# statistics are deleted only when a later invocation ends.
PERMANENT_TABLES = frozenset(
    {"STATE", "PROMISES", "NAMES", "SCHEDULES", "SCHEDULE_RUNS", "SCHEDULE_TIMES", "BOOK"}
    | {"BACKFILLED_RUNS", "META", "SEQUENCES", "SCRUBS", "STATISTICS"}
)


class OutOfTime(Exception):
    """The scenario was still making progress when its first records were about to expire."""


async def play(scenario: s.Scenario, backend: Backend, world: World) -> None:
    """Plays a scenario, and leaves the evidence in the world's ledger."""
    operator = Operator(scenario, backend, world)
    await operator.install()
    try:
        upgrade = asyncio.create_task(_watch_upgrade(operator))
        await asyncio.gather(
            _perform_all(scenario.actions, operator.perform_for_system),
            _perform_all(scenario.pauses, operator.pause_service),
            *(
                _perform_all(story.actions, partial(operator.perform, story=story))
                for story in scenario.stories
            ),
        )
        await backend.heal()
        await upgrade
        await operator.resume_services()
        _note_faults(operator)
        _look_for_plaintext(operator)
        await _Repair(operator).run()
        await _inspect(operator)
        _note_faults(operator)
    finally:
        await backend.stop()


async def _perform_all(
    actions: tuple[s.Action, ...], perform: Callable[[s.Action], Awaitable[None]]
) -> None:
    for action in actions:
        await asyncio.sleep(action.after)
        await perform(action)


async def _watch_upgrade(operator: Operator) -> None:
    while operator.backend.is_on_old_version:
        await asyncio.sleep(0.25)
        if not operator.backend.is_on_old_version:
            operator.ledger.record(Kind.UPGRADED)


def _note_faults(operator: Operator) -> None:
    backend, ledger = operator.backend, operator.ledger
    if backend.has_faults:
        ledger.record(Kind.DISRUPTING)
    ledger.thaws = [(at_ms - ledger.origin_ms) / 1000 for at_ms in backend.thaws_ms]


def _have_ended(records: dict[str, Record]) -> bool:
    return all(record.outcome for record in records.values())


class _Repair:
    def __init__(self, operator: Operator) -> None:
        self._operator, self._ledger = operator, operator.ledger
        self._answered: set[Event] = set()

    async def run(self) -> None:
        ledger, operator = self._ledger, self._operator
        ledger.at_end = await self._settle()
        if "late" in operator.named_hosts:
            ledger.record(Kind.CONNECTED, detail=ledger.at_end)
            await operator.connect_late_host()
            ledger.at_end = await self._settle()
        if not _have_ended(ledger.at_end):
            return
        ledger.before_retry = ledger.at_end
        stories = operator.tree.scenario.stories
        operator.world.fixed_tenants |= {SHARED, *(story.tenant for story in stories)}
        for _ in range(_RETRIES_MAX):
            if not any(record.outcome == "failed" for record in ledger.at_end.values()):
                return
            ledger.record(Kind.RETRYING)
            if not await self._retry():
                return
            ledger.at_end = await self._settle()
            if not _have_ended(ledger.at_end):
                return

    async def _retry(self) -> bool:
        """Retries all failed invocations, and returns whether there may be new runs."""
        with self._operator.request():
            result = await self._operator.client.list(status="failed").retry(from_failure=False)
            skipped = {id: skip.code for skip in result.skips for id in skip.ids}
            self._ledger.skipped = skipped | self._ledger.skipped
            if any("a saga has compensated" in each.reason for each in result.failures):
                self._ledger.has_refused_undone_work = True
            return result.done > 0
        return True

    async def _settle(self) -> dict[str, Record]:
        """Helps invocations along until all have ended, or until none makes any progress."""
        ledger, operator = self._ledger, self._operator
        progress, progressed_at = None, ledger.now()
        while ledger.now() < _REPAIR_S_MAX:
            await asyncio.sleep(_POLL_S)
            listed_at = ledger.now()
            try:
                records = await operator.list_all()
            except Unreachable:
                continue
            numbered = {event.detail for event in ledger.find(Kind.ATTEMPTED, Kind.POLLED)}
            attempts = len(ledger.executions) + len(numbered)  # without repeats
            current = attempts, [(id, each.outcome) for id, each in records.items()]
            is_quiet = all(step.ended < ledger.now() for step in ledger.executions)
            if current != progress:
                progress, progressed_at = current, ledger.now()
            # A listing isn't a snapshot, so on a cluster it can miss a call between partitions.
            is_reliable = not ledger.find(Kind.DISRUPTING) or progressed_at < ledger.now()
            if _have_ended(records) and is_quiet and is_reliable:
                return records
            if ledger.now() - progressed_at > _PATIENCE_S:
                return records
            if await self._help(records, listed_at):
                progressed_at = ledger.now()
        raise OutOfTime

    async def _help(self, records: dict[str, Record], listed_at: float) -> bool:
        """Resumes paused invocations and answers new questions. Returns whether there were any."""
        operator = self._operator
        for record in records.values():
            if record.status == "paused":
                self._ledger.record(Kind.RESUMING, invocation=record.id, detail=listed_at)
                with operator.request():
                    await operator.handle(record.id).resume()
            elif record.outcome is None and "journal mismatch" in record.reason:
                with operator.request():  # otherwise, it may wait for another deploy
                    await operator.admin("PATCH", f"/invocations/{record.id}/resume")
        questions = [each for each in self._ledger.find(*QUESTIONS) if each not in self._answered]
        # A replay asks again. One answer serves all copies of a question.
        for question in {each[1:]: each for each in questions}.values():
            asker = records.get(question.invocation)
            is_waiting = asker is not None and asker.outcome is None
            if asker is None and question.at >= listed_at:
                continue  # it has only just started
            with operator.request(question.token):
                if is_waiting or question.kind is Kind.ASKED:  # a rerun may await the awakeable
                    await self._answer(question)
                self._answered.update(each for each in questions if each[1:] == question[1:])
        return any(question in self._answered for question in questions)

    async def _answer(self, question: Event) -> None:
        try:
            await self._operator.answer(question)
        except TerminalError as error:
            if error.code >= 500:  # otherwise, nobody is waiting for the answer any more
                raise


def _look_for_plaintext(operator: Operator) -> None:
    if operator.tree.scenario.setup.has_codec:
        tables = tables_containing(operator.backend.stores(), SECRET)
        operator.ledger.record(Kind.PLAINTEXT, detail=tables)


async def _inspect(operator: Operator) -> None:
    """Reads the streams and the stored rows."""
    ledger = operator.ledger
    _look_for_plaintext(operator)
    publishers = {event.invocation: event for event in ledger.find(Kind.RETURNED) if event.detail}
    for id, event in publishers.items():
        if id in ledger.at_end and ledger.at_end[id].outcome == "succeeded":
            with operator.request(event.token):
                ledger.record(Kind.STREAM, event.token, id, await _read_stream(operator, id))
    if operator.tree.scenario.setup.awaits_expiry and _have_ended(ledger.at_end):
        ledger.record(Kind.EXPIRED, detail=await _await_expiry(operator.backend))


async def _await_expiry(backend: Backend) -> list[str]:
    """Waits for all rows to expire, and returns the tables in which some never did."""
    for _ in range(_EXPIRY_PERIODS_MAX):
        await asyncio.sleep(RETENTION_S + 30)
        remaining = sorted(set(tables_containing(backend.stores())) - PERMANENT_TABLES)
        if remaining and {*remaining} <= {"EXPIRIES", "FAILED_CALLERS", "WORKFLOW_USES"}:
            # A caller is remembered for as long as a failed call to a built-in service is archived,
            # and a workflow's key refuses late answers for even longer.
            await backend.skip_time(LATE_ANSWER_MS // 1000)
        if not remaining:
            break
    return remaining


async def _read_stream(operator: Operator, invocation_id: str) -> list[str]:
    messages: list[str] = []
    async for message in operator.handle(invocation_id).stream():
        if isinstance(message, Rewind):
            del messages[message.count :]
        else:
            messages.append(message)
    return messages
