"""Loads the invocation to debug from a server, an exported file or a saved journal."""

import asyncio
import base64
import shlex
from contextlib import closing, suppress
from http import HTTPStatus
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

import click
import msgspec

from perdure.cli.development.journals import JournalClient, JournalSource
from perdure.cli.errors import AdminApiError
from perdure.cli.invocations.invocation_cause import FAILING, fetch_why, find_replayable_cause
from perdure.cli.output import plain, print_error
from perdure.core.text_files import explain_unreadable, to_utf8
from perdure.embed.check import journals
from perdure.embed.check.fetching import fetch_frames, to_recording, trim_journal
from perdure.proto.inspection_exchange import can_recur
from perdure.sdk.errors import TerminalError
from perdure.sdk.serving.replay import Recording

_DENIED = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
_EXPECTED_FILE = (
    "pass a file from Export on an invocation's page, or a journal from `perdure check --save`"
)


class CannotDebug(click.ClickException):
    """Raised when an invocation can't be debugged. It includes advice on what to do next."""

    def __init__(self, message: str, advice: str) -> None:
        super().__init__(message)
        self.advice = advice

    def show(self, file: object = None) -> None:
        print_error(self.message, advice=plain(self.advice))


class Failure(msgspec.Struct, frozen=True):
    """The error from a failed attempt, as reported by the admin API."""

    message: str = ""
    stacktrace: str = ""
    error_code: str = ""
    command_index: int | None = None
    completion_id: int | None = None


class Event(msgspec.Struct, frozen=True):
    """An event in an invocation's history: a failed attempt, a pause or a suspension."""

    failure: Failure = Failure()


class Result(msgspec.Struct, frozen=True):
    """The outcome of a completed invocation."""

    outcome: str = ""
    message: str = ""


class Reason(msgspec.Struct, frozen=True):
    """The server's explanation of an invocation's status."""

    code: str = ""
    sentence: str = ""


class StepAttempts(msgspec.Struct, frozen=True):
    """Identifies an unfinished step that has failed at least once."""

    step: str
    command_index: int | None = None


class Link(msgspec.Struct, frozen=True):
    """One invocation in ``Why.chain``, where each invocation is waiting for the next."""

    id: str
    target: str = ""
    status: str = ""
    reason: Reason = Reason()


class Why(msgspec.Struct, frozen=True):
    """The server's explanation of what an invocation is waiting for.

    ``chain`` starts with the invocation itself, and each entry is waiting for the next.
    """

    sentence: str = ""
    chain: tuple[Link, ...] = ()
    # The IDs of the invocations that form a deadlock, if there is one.
    circle: tuple[str, ...] = ()

    def find_next(self) -> str | None:
        """Returns the ID of the blocking invocation to debug next, or None if none has started."""
        cause = find_replayable_cause(msgspec.json.decode(msgspec.json.encode(self)))
        return None if cause is None else str(cause["id"])


class Description(msgspec.Struct, frozen=True):
    """An invocation's status and failure details, as reported by the admin API.

    For a journal saved by ``perdure check --save``, only ``id`` and ``target`` are known.
    """

    id: str
    target: str
    status: str = ""
    reason: Reason = Reason()
    result: Result = Result()
    last_failure: Failure | None = None
    failures_in_a_row: int = 0
    events: tuple[Event, ...] = ()
    step_attempts: tuple[StepAttempts, ...] = ()
    run_number: int = 1
    why: Why = Why()
    sdk_version: str = ""

    @property
    def failure(self) -> Failure:
        """The error that ended the invocation or its last attempt.

        This is an empty ``Failure`` if the invocation never failed, or has since recovered.
        """
        if self.result.outcome == "failed":
            return Failure(self.result.message)
        if self.result.outcome == "killed" and self.events:
            return self.events[-1].failure
        is_failing = self.reason.code in FAILING or self.failures_in_a_row or self.step_attempts
        return self.last_failure if self.last_failure and is_failing else Failure()


class Subject(NamedTuple):
    """The invocation being debugged: its details from the server, and the journal to replay."""

    description: Description
    recording: Recording


class _Replay(msgspec.Struct):
    pages: list[str] = []
    error: str = ""


class _Export(msgspec.Struct):
    """The fields of an exported file that aren't in ``Description``."""

    service: str
    handler: str
    status: str
    protocol_version: int = 0  # validated here, and read by `to_recording`
    replay: _Replay | None = None


def fetch_subject(admin: JournalClient, invocation: str) -> Subject:
    """Fetches an invocation and its journal, without changing anything on the server.

    Raises:
        CannotDebug: The invocation or its journal doesn't exist, or the caller lacks a permission.
    """
    path = f"/perdure/invocations/{quote(invocation, safe='')}"
    try:
        row: dict[str, Any] = dict(admin.get(path, {"limit": "1"}))
    except AdminApiError as error:
        raise _explain_refusal(error.status, error.message, _advise_on_id(error)) from error
    with suppress(AdminApiError):
        row["why"] = fetch_why(admin, path)
    if "deployment" in row:
        with suppress(AdminApiError):  # it may have been removed
            deployment = admin.get(f"/deployments/{quote(row['deployment'], safe='')}")
            row["sdk_version"] = deployment.get("sdk_version", "")
    if "step_attempts" in row and not row.get("last_failure", {}).get("stacktrace"):
        with suppress(AdminApiError):
            _add_step_failure(admin, path, row)
    description = msgspec.convert(row, Description)
    _check_retained(description, row)
    try:
        with closing(JournalSource(admin)) as source:
            frames = asyncio.run(fetch_frames(source, description.id))
    except TerminalError as error:
        advice = f"see `perdure invocations describe {description.id}`"
        raise _explain_refusal(error.code, error.message, advice) from error
    return _make_subject(description, row, frames)


def read_subject(file: Path) -> Subject:
    """Loads an invocation from a UI export, or from a journal saved by ``perdure check --save``.

    Raises:
        CannotDebug: The file is unreadable, corrupt or in another format, or contains no journal.
    """
    try:
        saved = journals.load_file(file)
        if saved is None:
            return _read_export(file, to_utf8(file.read_bytes()))
    except (OSError, ValueError) as error:
        raise CannotDebug(f"{file} {explain_unreadable(error)}", _EXPECTED_FILE) from error
    invocation, recording = saved
    description = Description(invocation, f"{recording.service}/{recording.handler}")
    return Subject(description, recording._replace(frames=_trim(file, recording.frames)))


def _read_export(file: Path, content: bytes) -> Subject:
    try:
        # Tolerate other encodings. They can't corrupt the journal itself, which is in base64.
        row = msgspec.json.decode(content.decode(errors="replace"))
        description, export = msgspec.convert(row, Description), msgspec.convert(row, _Export)
    except msgspec.DecodeError as error:
        raise CannotDebug(
            f"{file} is not an exported invocation: {error}", _EXPECTED_FILE
        ) from None
    _check_retained(description, row)
    advice = (
        "export it again with “Include inputs and results”, "
        f"or fetch it with `perdure debug {shlex.quote(description.id)} PROGRAM`"
    )
    if export.replay is None:
        raise CannotDebug(
            f"{file} can't be replayed: it was exported without its inputs and results",
            advice,
        )
    if export.replay.error:
        raise CannotDebug(f"{file} was exported without its journal: {export.replay.error}", advice)
    try:
        frames = b"".join(map(base64.b64decode, export.replay.pages))
    except ValueError:
        frames = b""
    return _make_subject(description, row, _trim(file, frames))


def _add_step_failure(admin: JournalClient, path: str, row: dict[str, Any]) -> None:
    """Fetches the failing step's latest error, and stores it in ``row["last_failure"]``.

    When a worker retries a step in-process, the invocation's attempt doesn't fail, so the error
    appears only in the step's own attempt history.
    """
    completion = admin.get(f"{path}/times").get("failing_completion_id")
    history: Any = admin.get(f"{path}/attempts/{completion}") if completion else {}
    if failures := [each for each in history.get("attempts", ()) if "stacktrace" in each]:
        row["last_failure"] = failures[-1] | {"completion_id": completion}


def _make_subject(description: Description, row: dict[str, Any], frames: bytes) -> Subject:
    failure = description.failure
    expected = failure.message if can_recur(failure.error_code) else ""
    return Subject(description, to_recording(row, frames)._replace(failure=expected))


def _trim(file: Path, frames: bytes) -> bytes:
    if (whole := trim_journal(frames)) is None:
        raise CannotDebug(f"the journal in {file} is incomplete or damaged", "save it again")
    return whole


def _check_retained(description: Description, row: dict[str, Any]) -> None:
    if description.status == "completed" and not row.get("journal_length"):
        raise CannotDebug(
            f"{description.id} has no journal: it has expired or was purged, or the invocation "
            "ended before it started",
            "debug a more recent invocation. To keep journals for longer, raise the service's "
            "`journal_retention`",
        )


def _advise_on_id(error: AdminApiError) -> str:
    advice = "find the ID with `perdure invocations list`"
    if error.status == HTTPStatus.NOT_FOUND:
        return f"it may have expired or be on another server: check --admin-url, or {advice}"
    return advice


def _explain_refusal(status: int, message: str, advice: str) -> CannotDebug:
    if status in _DENIED:
        advice = (
            "set PERDURE_AUTH_TOKEN to a key with the `look` and `read` permissions, or ask "
            "someone who has one to export the invocation with its values from the UI"
        )
    return CannotDebug(f"can't fetch the journal: {message}", advice)
