"""Reads a task's ``TaskResult`` from the server.

This uses the admin API, because Django expects a result to include the task's arguments, which the
ingress doesn't return. Errors from earlier attempts come from the invocation's events.
"""

from datetime import datetime
from typing import Any, NamedTuple, TypeVar
from urllib.parse import quote

import msgspec
from django.conf import settings
from django.utils import timezone

from perdure.django.execution import DjangoTask, Enqueued, Outcome, TaskFailed, make_result
from perdure.django.failures import class_path, read_failed_attempt
from perdure.django.lookup import restore_task
from perdure.django.payloads import find_payloads
from perdure.django.tasks_api import TaskError, TaskResultDoesNotExist, TaskResultStatus, set_fields
from perdure.sdk.client.sync_client import SyncClient
from perdure.sdk.errors import Failure, TerminalError
from perdure.sdk.runtime.payloads import Payloads
from perdure.sdk.serialization.codecs import codec_for

T = TypeVar("T")
_NOT_FOUND = (400, 404)
_WAITING = ("scheduled", "pending", "ready", "backing-off")


class Stored(NamedTuple):
    """An invocation's details from the admin API, and its input if that is still retained."""

    details: dict[str, Any]
    input: bytes | None
    # The result of an archived invocation, which the ingress no longer returns.
    archived: bytes | Failure | None = None


def fetch(admin: SyncClient, id: str) -> Stored | None:
    """Fetches an invocation's details and input. Returns None if the ID is unknown.

    For a task that has joined another because of its unique key, this fetches the other task. For
    one that has failed and been retried, it fetches the latest retry that is still retained.
    """
    details = _read_details(admin, id)
    if details is None:
        return None
    while "rerun_as" in details and details["result"]["outcome"] != "succeeded":
        if (retry := _read_details(admin, details["rerun_as"])) is None:
            break
        details = retry
    input = _get(admin, f"/perdure/invocations/{details['id']}/journal/0?part=value")
    return Stored(
        details, input, _read_archived(admin, details) if "is_archived" in details else None
    )


def decode(content: bytes, kind: type[T], payloads: Payloads | None = None) -> T:
    """Decodes a stored payload as type ``kind``, by default with the project's payload codec.

    The JSON is parsed by the SDK, because plain msgspec would reject NaN.
    """
    payloads = payloads or find_payloads()
    found: T = codec_for(kind).decode(payloads.decode_json(content) or payloads.decode(content))
    return found


def read_result(id: str, stored: Stored, ingress: SyncClient, backend: str) -> Any:
    """Builds a Django ``TaskResult`` from a task's invocation.

    Raises:
        TaskResultDoesNotExist: The invocation isn't a task, or has just expired.
    """
    details, payloads = stored.details, ingress._client.payloads
    if details["service"].partition(".")[0] != DjangoTask.service_name:
        raise TaskResultDoesNotExist(id)
    if details["handler"] != "run":  # a schedule's handler, which calls the task
        raise TaskResultDoesNotExist(id)
    try:
        call = (
            decode(stored.input, Enqueued, payloads)
            if stored.input
            else _guess_call(details, backend)
        )
    except ValueError as error:
        raise TaskResultDoesNotExist(id) from error
    result = make_result(details["key"], id, call)
    decode_text = payloads.decode_text
    for event in details.get("events", ()):
        failure = event.get("failure", {})
        texts = {name: decode_text(failure.get(name, "")) for name in ("message", "stacktrace")}
        if failed := read_failed_attempt(texts):
            result.worker_ids.append(failed.worker)
            result.errors.append(failed.error)
            set_fields(result, last_attempted_at=_as_moment(event["at"]))
    if "started_at" in details:
        set_fields(result, started_at=_as_moment(details["started_at"]))
    if details["status"] == "completed":
        _add_outcome(result, stored, ingress)
        set_fields(result, finished_at=_as_moment(details["completed_at"]))
    elif details["status"] not in _WAITING and result.started_at is not None:
        last = _as_moment(details.get("last_attempt_at", details["started_at"]))
        set_fields(result, status=TaskResultStatus.RUNNING, last_attempted_at=last)
        result.worker_ids.append(
            details.get("last_attempt_server") or details.get("deployment", "")
        )
    return result


def _read_details(admin: SyncClient, id: str) -> dict[str, Any] | None:
    content = _get(admin, f"/perdure/invocations/{quote(str(id), safe='')}?limit=1&joined=true")
    return None if content is None else msgspec.json.decode(content)


def _read_archived(admin: SyncClient, details: dict[str, Any]) -> bytes | Failure | None:
    """Reads a result from the output, which is the last entry of a handler that has returned."""
    path = f"/perdure/invocations/{details['id']}/journal/{details['journal_length'] - 1}"
    outcome = details["result"]
    if outcome["kind"] == "success":
        return _get(admin, f"{path}?part=value")
    entry = msgspec.json.decode(_get(admin, path) or b"{}")
    is_result = entry.get("failure", {}).get("message") == outcome["message"]
    metadata = entry.get("metadata", {}) if is_result else {}
    return Failure(outcome["code"], outcome["message"], metadata)


def _get(admin: SyncClient, path: str) -> bytes | None:
    try:
        return admin.request("GET", path, b"", {})
    except TerminalError as error:
        if error.code in _NOT_FOUND:
            return None
        raise


def _guess_call(details: dict[str, Any], backend: str) -> Enqueued:
    """Approximates how a task was enqueued, when the server no longer has its input.

    The arguments are left empty. The queue and priority come from the task's current definition.
    """
    task = restore_task(details["key"])
    return Enqueued(
        args=[],
        kwargs={},
        backend=backend,
        queue=task.queue_name,
        priority=task.priority,
        enqueued_at=_as_moment(details["created_at"]),
    )


def _read_output(stored: Stored, ingress: SyncClient) -> bytes:
    """Returns the value of a completed invocation, or raises its error."""
    if isinstance(stored.archived, Failure):
        raise ingress._client.payloads.decode_error(stored.archived)
    path = f"/restate/invocation/{stored.details['id']}/output"
    return stored.archived or ingress.request("GET", path, b"", {})


def _add_outcome(result: Any, stored: Stored, ingress: SyncClient) -> None:
    details = stored.details
    last: Outcome | TaskFailed
    try:
        output = _read_output(stored, ingress)
    except TaskFailed as error:
        last = error
        result.errors.append(
            TaskError(exception_class_path=error.exception, traceback=error.traceback)
        )
        set_fields(result, status=TaskResultStatus.FAILED)
    except TerminalError as error:
        if error.code != details.get("result", {}).get("code"):  # the request itself failed
            if error.code in _NOT_FOUND:
                raise TaskResultDoesNotExist(result.id) from error
            raise
        # The task was cancelled, has crashed its workers, or has raised a TerminalError.
        result.errors.append(
            TaskError(exception_class_path=class_path(error), traceback=str(error))
        )
        set_fields(result, status=TaskResultStatus.FAILED)
        if result.started_at is not None and not result.worker_ids:
            result.worker_ids.append(details.get("deployment", ""))
        return
    else:
        last = decode(output, Outcome, ingress._client.payloads)
        set_fields(result, status=TaskResultStatus.SUCCESSFUL, _return_value=last.value)
    # The last worker knows the number of attempts, but not which workers ran the earlier ones.
    result.worker_ids.extend(last.workers[len(result.worker_ids) :] or last.workers[-1:])
    set_fields(result, last_attempted_at=last.started_at)


def _as_moment(text: str) -> datetime:
    """Parses a server timestamp. The result is naive if ``USE_TZ`` is off."""
    moment = datetime.fromisoformat(text)
    return moment if settings.USE_TZ else timezone.make_naive(moment)
