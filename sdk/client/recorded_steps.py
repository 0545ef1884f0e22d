"""Reads an invocation's steps and their results from its journal, through the admin API."""

from collections.abc import Awaitable, Callable
from datetime import datetime
from http import HTTPStatus
from typing import Any, Generic, Literal, TypeVar

import msgspec

from perdure.core.limits import INSPECTION_PAGE_MAX
from perdure.proto.runs import is_internal_name
from perdure.sdk.api.steps import Step
from perdure.sdk.errors import TerminalError, UndecodablePayload
from perdure.sdk.runtime.payloads import Payloads
from perdure.sdk.serialization.codec_interface import Untyped
from perdure.sdk.serialization.codecs import Use, codec_for
from perdure.sdk.serialization.custom_types import decode_custom
from perdure.sdk.serialization.payloads import ENCRYPTED, decode_text

R = TypeVar("R")
_READS_MAX = 3  # a handler may continue as new faster than its journal can be read


class RecordedStep(msgspec.Struct, Generic[R], frozen=True, kw_only=True):
    """One call of a step, as returned by ``Started.steps``.

    Attributes:
        name: The name of the step.
        status: ``"succeeded"``, ``"failed"`` or ``"unfinished"``. An unfinished step is running,
            is being retried, or was interrupted.
        result: The return value of a step that has succeeded, and otherwise None.
        error: The error message of a step that has failed, and otherwise None.
        created_at: When the server recorded the call.
        completed_at: When the server recorded the outcome, or None.
    """

    name: str
    status: Literal["succeeded", "failed", "unfinished"]
    result: R | None = None
    error: str | None = None
    created_at: datetime
    completed_at: datetime | None = None


class _Failure(msgspec.Struct):
    message: str


class _Entry(msgspec.Struct):
    index: int
    type: str
    appended_at: datetime
    name: str = ""
    completion_ids: tuple[int, ...] = ()
    is_user_step: bool = False
    failure: _Failure | None = None


class _Page(msgspec.Struct):
    id: str
    journal: list[_Entry]
    run_number: int = 1
    next_from: int | None = None


class StepReader:
    """Implements ``Started.steps``. ``get`` fetches a path under the invocation's URL."""

    def __init__(
        self, get: Callable[[str], Awaitable[bytes]], payloads: Payloads, step: object
    ) -> None:
        if step is not None and not isinstance(step, Step):
            raise TypeError(f"{step!r} is not a step. Pass a function decorated with @step")
        self._get = get
        self._payloads = payloads
        self._step: Step[..., Any] | None = step

    async def read(self) -> list[RecordedStep[Any]]:
        """Returns the steps of one run, starting over if another run replaces the journal."""
        for _ in range(_READS_MAX):
            first = await self._fetch_page(0, INSPECTION_PAGE_MAX)
            try:
                steps = await self._read_run(first)
            except Exception:  # bulkhead: a value from another run can fail in any way
                if await self._is_current(first):
                    raise
            else:
                if await self._is_current(first):
                    return steps
        raise TerminalError(
            "the invocation kept starting new runs while its steps were being read",
            code=HTTPStatus.CONFLICT.value,
        )

    async def _is_current(self, first: _Page) -> bool:
        return (await self._fetch_page(0, 1)).run_number == first.run_number

    async def _fetch_page(self, start: int, limit: int) -> _Page:
        content = await self._get(f"?from={start}&limit={limit}")
        page = msgspec.json.decode(content, type=_Page, dec_hook=decode_custom)
        if not page.journal:  # it would at least contain the input
            raise TerminalError(
                f"the journal of {page.id} is no longer retained. To read the steps of completed "
                "invocations for longer, raise the handler's journal_retention",
                code=HTTPStatus.GONE.value,
            )
        return page

    async def _read_run(self, page: _Page) -> list[RecordedStep[Any]]:
        entries = [*page.journal]
        while page.next_from is not None:
            page = await self._fetch_page(page.next_from, INSPECTION_PAGE_MAX)
            entries += page.journal
        outcomes = {each.completion_ids: each for each in entries if each.type == "RunCompletion"}
        calls = [each for each in entries if each.type == "Run"]
        return [
            await self._read_step(call, outcomes.get(call.completion_ids))
            for call in calls
            if self._is_selected(call)
        ]

    def _is_selected(self, call: _Entry) -> bool:
        if is_internal_name(call.name) and not call.is_user_step:
            return False
        return self._step is None or call.name == self._step.name

    async def _read_step(self, call: _Entry, outcome: _Entry | None) -> RecordedStep[Any]:
        if outcome is None:
            return RecordedStep(name=call.name, status="unfinished", created_at=call.appended_at)
        result = error = None
        if outcome.failure is not None:
            error = decode_text(outcome.failure.message, self._payloads.codec)
        else:
            result = self._decode(await self._get(f"/journal/{outcome.index}?part=value"))
        return RecordedStep(
            name=call.name,
            status="succeeded" if error is None else "failed",
            result=result,
            error=error,
            created_at=call.appended_at,
            completed_at=outcome.appended_at,
        )

    def _decode(self, content: bytes) -> Any:
        if self._payloads.codec is None and content.startswith(ENCRYPTED):
            raise UndecodablePayload(
                "the program's codec has encrypted this result: pass the same codec to the client"
            )
        content = content and self._payloads.decode(content)
        if self._step is not None:
            return self._step._resolve_codec().decode(content)
        try:
            return codec_for(Any, Use.STEP_RESULT).decode(content) if content else None
        except Untyped:  # only the step's annotation could restore it
            return codec_for(Any).decode(content)
        except ValueError:  # bytes are stored as they are
            return content
