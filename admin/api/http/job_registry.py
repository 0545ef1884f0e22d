"""Bulk jobs, which apply an operation to every invocation that matches a filter.

Jobs are throttled so that they don't delay users' calls, and affect only invocations that existed
when they started. A job exists only in one node's memory. If that node stops, a new job with the
same filter can process the remainder.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Literal, NamedTuple

import msgspec
from msgspec import UNSET

from perdure.admin.api.http.json_types import Count, Given, Time
from perdure.core.errors import PerdureError, TooManyRequests
from perdure.core.left_out import UNFINISHED
from perdure.core.limits import JOBS_RUNNING_MAX, LOOKUP_INVOCATIONS_MAX
from perdure.core.structured_logging import logger

log = logger("admin")

# Jobs work in small, rate-limited batches, so that users' calls take priority.
JOB_INVOCATIONS_PER_SECOND = 500
JOB_INVOCATIONS_PER_STEP = 25
# Number of jobs that a node remembers, and of failures and failed ids that each job remembers.
JOBS_KEPT_MAX = 100
JOB_FAILURES_MAX = 20
JOB_FAILED_IDS_MAX = 1_000


Verb = Literal[
    "cancel",
    "kill",
    "pause",
    "resume",
    "start",
    "restart-as-new",
    "retry",
    "continue",
    "purge",
    "purge-journal",
    "signal",
]
RETRY_VERBS = ("retry", "continue")
"""The verbs of a bulk retry, which either starts over or continues from each failure."""
JobState = Literal["running", "done", "stopped", "failed"]

FITTING: dict[Verb, tuple[str, ...]] = {
    "cancel": UNFINISHED,
    "kill": UNFINISHED,
    "signal": UNFINISHED,
    "pause": ("ready", "running", "backing-off", "suspended"),
    "resume": ("paused", "backing-off"),
    "start": ("scheduled",),
    "restart-as-new": ("completed",),
    "retry": ("completed",),
    "continue": ("completed",),
    "purge": ("completed",),
    "purge-journal": ("completed",),
}
"""The invocation statuses to which each operation applies."""


class JobFailure(msgspec.Struct, kw_only=True):
    """One reason why a job's operation was rejected.

    `count` is the number of invocations affected, and `example` is the ID of one of them.
    """

    reason: str
    count: Count
    example: str


class JobNote(msgspec.Struct, kw_only=True):
    """One reason why a job skipped invocations, or one warning about those that it retried.

    - `ids` lists up to 1,000 of the `count` invocations.
    - `needs_review` is true if work has been left undone.
    - If `include` is set, a job that lists this value retries the invocations anyway.
    - If calls were left to their callers, `caller_ids` lists up to 1,000 of those callers.
    """

    code: str
    reason: str
    count: Count = 0
    ids: list[str] = []
    needs_review: bool = False
    include: str | None = None
    caller_ids: list[str] = []


class JobStatus(msgspec.Struct, kw_only=True):
    """A job and its progress.

    - `total` is the number of invocations that matched when the job started. It is a lower bound if
      `has_more` is true.
    - `skipped` counts the invocations that the job left alone, and `skips` says why.
    - `failed_ids` lists up to 1,000 invocations for which the operation was rejected. You can pass
      them to another job.
    - `done_ids` lists the first 200 invocations that the job changed, so that you can look up their
      outcomes. If an invocation was rerun under a new ID, that ID is listed instead.
    - `error` is set if the job ended early, and explains why.
    - `started_by` is the name of the caller that started the job.
    - `callees` counts the failed calls that were continued along with their callers.
    """

    id: str
    verb: Verb
    filter: dict[str, str]
    state: JobState
    started_at: Time
    total: Count
    has_more: bool
    done: Count = 0
    failed: Count = 0
    skipped: Count = 0
    failures: list[JobFailure]
    failed_ids: list[str]
    ended_at: Given[Time] = UNSET
    error: Given[str] = UNSET
    started_by: str = ""
    skips: list[JobNote] = []
    warnings: list[JobNote] = []
    callees: Count = 0
    done_ids: list[str] = []


class Matches(NamedTuple):
    """A page of matching invocation IDs, and the cursor for the next page."""

    ids: Sequence[str]
    cursor: str | None


class Note(NamedTuple):
    """Reports that an invocation was left unchanged, or warns about it. See ``JobNote``.

    A ``callee`` isn't part of the batch, but was changed along with an invocation that is. A
    ``rerun`` says that the invocation runs again as ``new_id``.
    """

    id: str
    kind: Literal["failed", "skipped", "warning", "callee", "rerun"]
    reason: str = ""
    code: str = ""
    needs_review: bool = False
    include: str | None = None
    caller_ids: tuple[str, ...] = ()
    new_id: str = ""


ReadPage = Callable[[str | None], Awaitable[Matches]]
Apply = Callable[[Sequence[str]], Awaitable[Sequence[Note]]]
"""Applies a job's operation to a batch of invocation IDs."""


def record_batch(status: JobStatus, ids: Sequence[str], notes: Sequence[Note]) -> None:
    """Adds the outcome of a batch of invocations to a job's status."""
    unchanged = [note.id for note in notes if note.kind in ("failed", "skipped")]
    new_ids = {note.id: note.new_id for note in notes if note.kind == "rerun"}
    status.done += len(ids) - len(unchanged)
    status.done_ids += (new_ids.get(id, id) for id in ids if id not in unchanged)
    del status.done_ids[LOOKUP_INVOCATIONS_MAX:]
    for note in notes:
        if note.kind == "failed":
            _add_failure(status, note.id, note.reason)
        elif note.kind == "skipped":
            status.skipped += 1
            _add_note(status.skips, note)
        elif note.kind == "callee":
            status.callees += 1
        elif note.kind == "warning":
            _add_note(status.warnings, note)


def _add_failure(status: JobStatus, id: str, reason: str) -> None:
    status.failed += 1
    if len(status.failed_ids) < JOB_FAILED_IDS_MAX:
        status.failed_ids.append(id)
    # Remove the ID, so that failures with the same cause are grouped.
    reason = reason.replace(id, "it")
    known = next((each for each in status.failures if each.reason == reason), None)
    if known is not None:
        known.count += 1
    elif len(status.failures) < JOB_FAILURES_MAX:
        status.failures.append(JobFailure(reason=reason, count=1, example=id))


def _add_note(groups: list[JobNote], note: Note) -> None:
    group = next((each for each in groups if each.reason == note.reason), None)
    if group is None:
        group = JobNote(
            code=note.code, reason=note.reason, needs_review=note.needs_review, include=note.include
        )
        groups.append(group)
    group.count += 1
    if len(group.ids) < JOB_FAILED_IDS_MAX:
        group.ids.append(note.id)
        group.caller_ids += (id for id in note.caller_ids if id not in group.caller_ids)
        del group.caller_ids[JOB_FAILED_IDS_MAX:]


class Job:
    """A background task that pages through matching invocations and applies an operation to them.

    Its progress is available in ``status``.
    """

    def __init__(
        self,
        status: JobStatus,
        read: ReadPage,
        apply: Apply,
        now: Callable[[], Time],
        on_progress: Callable[[], None],
    ) -> None:
        self.status = status
        self._read = read
        self._apply = apply
        self._now = now
        self._on_progress = on_progress
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Starts the job in a background task."""
        self._task = asyncio.create_task(self._run(), name=f"admin {self.status.id}")

    async def wait(self) -> None:
        """Waits until the job has stopped making changes."""
        if self._task is not None:
            await self._task

    def stop(self) -> None:
        """Stops the job after the current batch."""
        if self.status.state == "running":
            self._end("stopped")

    async def _run(self) -> None:
        try:
            cursor: str | None = None
            while self.status.state == "running":
                ids, cursor = await self._read(cursor)
                await self._change(ids)
                if cursor is None:
                    break
        except PerdureError as error:
            self.status.error = str(error)
            self._end("failed")
        except Exception as error:  # bulkhead: one job's bug must not take the node down
            log.error("admin.job.failed", cause=error, id=self.status.id)
            self.status.error = "internal error: see the node's log"
            self._end("failed")
        if self.status.state == "running":
            self._end("done")

    async def _change(self, ids: Sequence[str]) -> None:
        """Applies the operation in small batches, subject to the rate limit."""
        loop = asyncio.get_running_loop()
        step = JOB_INVOCATIONS_PER_STEP
        for start in range(0, len(ids), step):
            if self.status.state != "running":
                return
            due_at = loop.time() + step / JOB_INVOCATIONS_PER_SECOND
            chosen = ids[start : start + step]
            record_batch(self.status, chosen, await self._apply(chosen))
            self._on_progress()
            await asyncio.sleep(max(due_at - loop.time(), 0))

    def _end(self, state: JobState) -> None:
        self.status.state = state
        self.status.ended_at = self._now()
        self._on_progress()
        log.info(
            "admin.job.ended",
            id=self.status.id,
            state=state,
            done=self.status.done,
            failed=self.status.failed,
        )


class JobRegistry:
    """A node's running and recently finished jobs."""

    def __init__(self) -> None:
        self.jobs: dict[str, Job] = {}

    def add(self, job: Job) -> None:
        """Starts a job, evicting the oldest finished jobs if necessary.

        Raises:
            TooManyRequests: Too many jobs are already running.
        """
        running = [each for each in self.jobs.values() if each.status.state == "running"]
        if len(running) >= JOBS_RUNNING_MAX:
            raise TooManyRequests(
                f"{JOBS_RUNNING_MAX} jobs are already running: wait for one to finish, or stop one"
            )
        ended = [id for id, each in self.jobs.items() if each.status.state != "running"]
        for id in ended[: max(len(self.jobs) + 1 - JOBS_KEPT_MAX, 0)]:
            del self.jobs[id]
        self.jobs[job.status.id] = job
        job.start()
