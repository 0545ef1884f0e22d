"""One pass over a node's unfinished work: first a sample, and then everything else."""

import asyncio
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Hashable, Iterable, Iterator
from typing import TypeVar

from perdure.admin.problems.checks.findings import Findings
from perdure.admin.problems.checks.pacing import Pace
from perdure.admin.problems.checks.reading import Page, Work, WorkReader
from perdure.admin.problems.checks.sampling import Sample
from perdure.admin.problems.checks.scopes import Scope
from perdure.admin.problems.checks.worker_link import CheckRefused, WorkerLink
from perdure.admin.problems.node_components import NodeComponents
from perdure.core.errors import PerdureError
from perdure.core.ids import InvocationId
from perdure.core.limits import MIB
from perdure.core.structured_logging import logger
from perdure.node.registry.versions import PROGRAM, VERSION
from perdure.proto.check import Finding, StoredJournal, StoredNames, StoredState, Survey
from perdure.proto.check_exchange import ABORTED, CheckReport, CheckState, unchecked

T = TypeVar("T")
log = logger("admin")

# Small requests keep the node's event loop responsive.
_BATCH_COUNT, _BATCH_BYTES = 16, MIB
# An estimate of what passing an item along costs the node and the worker.
_TRANSFER_S = 0.0003
# A handler is skipped after this many of its replays have hung or crashed.
_ABORTS_MAX = 3


class VersionCheck:
    """Checks the work in ``scope``, in a task that starts immediately."""

    def __init__(
        self, node: NodeComponents, scope: Scope, reader: WorkReader, pace: Pace, findings: Findings
    ) -> None:
        self.scope = scope
        self.findings = findings
        self._metadata = node.registry.registry.deployments[scope.deployment].metadata
        self._reader = reader
        self._pace = pace
        self._link = WorkerLink(node, scope)
        self._state: CheckState = "sampling"
        self._reason = ""
        self._is_interrupted = False
        self._sampled = set[InvocationId]()
        self._aborts = Counter[str]()
        self._found = self._visited = self._checked = self._stored_values = 0
        self.task = asyncio.create_task(self._run(), name="admin.check")

    def report(self) -> CheckReport:
        return CheckReport(
            deployment=self.scope.deployment,
            program=self._metadata.get(PROGRAM, ""),
            version="" if self.scope.trial else self._metadata.get(VERSION, ""),
            state=self._state,
            reason=self._reason or self._link.problem,
            partitions=[*self.scope.partitions],
            # Invocations finish during a long check, so the first count is only an estimate.
            invocations=max(self._visited, 0 if self._state == "done" else self._found),
            checked=self._checked,
            stored_values=self._stored_values,
            findings=self.findings.totals(),
        )

    def needs_restart(self, workers: set[str]) -> bool:
        """Returns whether to start over, given the IDs of the version's current workers."""
        refuser = self._link.refused_by
        is_replaced = bool(refuser and workers and refuser not in workers)
        return is_replaced or self._is_interrupted or self.findings.has_lost_track()

    def stop(self) -> None:
        if self.task.cancel():
            self._state, self._reason = "failed", "a newer check has replaced it"

    async def _run(self) -> None:
        try:
            if not await self._check_sample():
                self._state = "checking"
                async for page in self._paced(self._reader.unfinished()):
                    await self._check_invocations(id for id, _ in page if id not in self._sampled)
            self._state = "done"
        except CheckRefused as refusal:
            self._state, self._reason = "off" if refusal.is_off else "failed", str(refusal)
        except PerdureError:  # usually a change of leader
            self._state, self._reason = "failed", "a partition became unavailable"
            self._is_interrupted = True
        except Exception as error:  # bulkhead: a diagnostic must never stop the node
            log.error("admin.request.failed", cause=error, target="the background check")
            self._state, self._reason = "failed", "of an internal error: see the node's log"

    async def _check_sample(self) -> bool:
        """Counts the invocations and checks a sample. Returns True if that was all of them."""
        sample = Sample()
        async for page in self._paced(self._reader.next_to_wake()):
            await self._check_new_places(sample, page)
        async for page in self._paced(self._reader.unfinished()):
            self._found += len(page)
            await self._check_new_places(sample, page)
        await self._check_once(sample.ids())
        await self._check_state_and_schedules()
        for service in self._reader.interfaces():
            for finding in filter(None, await self._review(service)):
                self.findings.record(finding.group, finding, lambda: True)
        return sample.is_exhaustive

    async def _check_state_and_schedules(self) -> None:
        # The values themselves are too large to retain.
        samples = defaultdict[str, list[tuple[str, Hashable, Callable[[], bool]]]](list)
        async for batch in self._paced(self._reader.state_and_schedules()):
            for work in batch:
                if isinstance(work.item, StoredState):
                    samples[work.item.service].append((work.item.name, work.key, work.is_current))
            await self._send(batch)
        for service, sample in samples.items():
            findings = await self._review(StoredNames(service, [name for name, _, _ in sample]))
            for (_, key, is_current), finding in zip(sample, findings, strict=False):
                if finding is not None:
                    self.findings.record(key, finding, is_current)

    async def _review(self, survey: Survey) -> list[Finding | None]:
        while True:
            await self._pace.rest()
            reply = await self._link.check([], survey)
            self._pace.charge(reply.cpu_s + _TRANSFER_S)
            if reply.survey_findings is not None:
                return reply.survey_findings

    async def _check_new_places(self, sample: Sample, page: Page) -> None:
        with self._pace.measure():
            firsts = [id for id, row in page if sample.offer(id, row)]
        await self._check_once(firsts)

    async def _check_once(self, ids: list[InvocationId]) -> None:
        ids = [id for id in dict.fromkeys(ids) if id not in self._sampled]
        self._sampled.update(ids)
        await self._check_invocations(ids)

    async def _check_invocations(self, ids: Iterable[InvocationId]) -> None:
        batch, size = list[Work](), 0
        for id in ids:
            with self._pace.measure():
                work = await self._reader.read_invocation(id)
            if work is None:
                continue
            if len(batch) == _BATCH_COUNT or size + work.size > _BATCH_BYTES:
                await self._send(batch)
                batch, size = [], 0
            batch.append(work)
            size += work.size
        await self._send(batch)

    async def _send(self, batch: list[Work]) -> None:
        while batch:
            await self._pace.rest()
            if not (batch := [work for work in batch if not self._skip(work)]):
                return
            reply = await self._link.check([work.item for work in batch])
            self._pace.charge(reply.cpu_s + _TRANSFER_S * len(reply.findings))
            for work, finding in zip(batch, reply.findings, strict=False):
                self._record(work, finding)
            del batch[: len(reply.findings)]

    def _skip(self, work: Work) -> bool:
        """Records an item as unchecked if it shouldn't be sent, and returns whether it did."""
        if work.is_too_large:
            self._record(work, unchecked(work.item, "skipped", "it is too large"))
            return True
        if self._aborts:
            finding = unchecked(work.item, "skipped", "several similar replays hung or crashed")
            if self._aborts[finding.target] >= _ABORTS_MAX:
                self._record(work, finding)
                return True
        return False

    def _record(self, work: Work, finding: Finding | None) -> None:
        self.findings.record(work.key, finding, work.is_current)
        if finding is not None and finding.kind == ABORTED:
            self._aborts[finding.target] += 1
        has_result = finding is None or finding.severity != "unchecked"
        if isinstance(work.item, StoredJournal):
            self._visited += 1
            self._checked += has_result
        elif isinstance(work.item, StoredState):
            self._stored_values += has_result

    async def _paced(self, pages: Iterator[T]) -> AsyncIterator[T]:
        while True:
            with self._pace.measure():
                page = next(pages, None)
            if page is None:
                return
            yield page
            await self._pace.rest()
