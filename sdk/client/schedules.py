"""Creates, lists, pauses and deletes schedules through the admin API."""

from datetime import datetime
from typing import TYPE_CHECKING, Any, Literal, ParamSpec
from urllib.parse import quote, urlencode

import msgspec

from perdure.proto.input_values import HEADER, make_header
from perdure.proto.schedule_origin import FROM_CLIENT_HEADER
from perdure.sdk.api.calls import target_of
from perdure.sdk.api.encoded_inputs import encode_input
from perdure.sdk.api.handlers import BoundHandler, Handler
from perdure.sdk.api.inputs import sender_headers
from perdure.sdk.api.schedule_shorthands import to_schedule
from perdure.sdk.api.schedule_zones import warn_of_missing_zone
from perdure.sdk.api.schedules import Schedule, schedule_text
from perdure.sdk.errors import Unreachable
from perdure.sdk.mistakes import log_warning
from perdure.sdk.options import Duration
from perdure.sdk.runtime.payloads import Payloads
from perdure.sdk.runtime.propagation import add_context
from perdure.sdk.serialization.codec_interface import BINARY, JSON
from perdure.sdk.serialization.custom_types import decode_custom
from perdure.sdk.serialization.payloads import make_token

if TYPE_CHECKING:
    from perdure.sdk.client.async_client import Client

P = ParamSpec("P")
PAGE_ROWS = 200  # the most that the server allows
_PATH = "/perdure/schedules"


class ListedSchedule(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot of a schedule, as returned by ``Schedules.list``.

    Attributes:
        name: The name of the schedule.
        call: The handler, as ``"Service/handler"`` or ``"Object/key/handler"``.
        plan: A description of when it runs.
        status: One of ``"active"``, ``"paused"`` and ``"done"``.
        is_from_code: Whether a handler's ``schedule`` option declares it.
        next_at: The time of the next run, or None.
        pause_reason: Why it is paused, or None.
    """

    name: str
    call: str
    plan: str
    status: Literal["active", "paused", "done"]
    is_from_code: bool
    next_at: datetime | None = None
    pause_reason: str | None = None


class Schedules:
    """Manages a server's schedules. Get it from ``Client.schedules``.

        await client.schedules.create("report/acme", "0 7 * * *", send_report, "acme")

    The methods raise ``TerminalError`` with ``code`` 404 if the schedule or handler doesn't exist.
    """

    def __init__(self, client: "Client") -> None:
        self._client = client

    async def create(
        self,
        name: str,
        schedule: Schedule | Duration | str,
        handler: Handler[P, Any] | BoundHandler[P, Any],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> None:
        """Creates a schedule, or replaces the one with this name. A paused schedule stays paused.

        Every run receives the context variables that are propagated from this call.
        ``perdure schedules apply --prune`` doesn't remove the schedule.

        Args:
            name: The name of the schedule.
            schedule: A cron expression, an interval, or a ``Schedule`` without a key or an input.
            handler: The handler, such as ``send_report`` or ``Payroll("{planned-at}").run``.
            args: The handler's positional arguments.
            kwargs: The handler's keyword arguments.
        """
        await self._put(name, self._encode(schedule, handler, args, kwargs))

    async def list(self, *, prefix: str = "") -> list[ListedSchedule]:
        """Returns the schedules, sorted by name.

        Args:
            prefix: Selects the names that start with this text. By default, all are returned.

        Raises:
            Unreachable: Part of the cluster is unavailable, so the list would be incomplete.
        """
        query = {"limit": str(PAGE_ROWS), "runs": "0"} | ({"prefix": prefix} if prefix else {})
        schedules: list[ListedSchedule] = []
        while True:
            path = f"{_PATH}?{urlencode(query)}"
            content = await self._client._admin().request("GET", path, b"", {})
            page = msgspec.json.decode(content, type=_Page, dec_hook=decode_custom)
            if page.missing:
                raise Unreachable(f"can't list schedules: partitions {page.missing} have no leader")
            schedules += page.schedules
            if page.next_after is None:
                return schedules
            query["after"] = page.next_after

    async def pause(self, name: str) -> None:
        """Pauses a schedule. Runs that have started continue.

        Args:
            name: The name of the schedule.
        """
        await self._client._admin().request("POST", f"{_path_of(name)}/pause", b"", {})

    async def resume(self, name: str) -> None:
        """Resumes a paused schedule, without making up for the runs that it has missed.

        Args:
            name: The name of the schedule.
        """
        await self._client._admin().request("POST", f"{_path_of(name)}/resume", b"", {})

    async def delete(self, name: str) -> None:
        """Deletes a schedule and its history. Runs that have started continue.

        Args:
            name: The name of the schedule.
        """
        await self._client._admin().fetch("DELETE", _path_of(name), b"", {}, may_repeat=False)

    async def _put(self, name: str, body: bytes) -> None:
        path = _path_of(name)
        content = await self._client._admin().request("PUT", path, body, {"content-type": JSON})
        outcome = msgspec.json.decode(content)
        if outcome["change"] != "unchanged" and not outcome["next"]:
            log_warning(
                "expired-schedule",
                "schedule %s won't run, because none of its times is in the future",
                name,
            )

    def _encode(
        self, timing: object, target: Any, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> bytes:
        schedule, (handler, key) = to_schedule(timing), target_of(target)
        if schedule.key is not None or schedule.input is not msgspec.UNSET:
            raise TypeError(
                "this Schedule can't have a `key` or an `input`. Pass them as for send(), as in "
                'create(name, schedule, Stock("tea").reserve, 2)'
            )
        fields = msgspec.json.decode(schedule_text(schedule))
        warn_of_missing_zone(schedule, f"{handler.service_name}/{handler.name}")
        key_part = "" if key is None else "/" + quote(key, safe="{}")
        fields["call"] = f"{handler.service_name}{key_part}/{handler.name}"
        fields["headers"] = {**add_context({}, is_limited=True), FROM_CLIENT_HEADER: "true"}
        if content := handler.signature.encode(args, kwargs):
            fields["input"], headers = _embed_input(handler, content, self._client.payloads)
            fields["headers"] |= headers
        if len(handler.signature.arguments) > 1:
            fields["headers"] |= sender_headers(handler)
        return msgspec.json.encode(fields)


class _Page(msgspec.Struct):
    schedules: list[ListedSchedule]
    next_after: str | None = None
    missing: list[int] = []


def _path_of(name: object) -> str:
    if not isinstance(name, str) or not name:
        raise ValueError(f"a schedule's name must be a non-empty string, not {name!r}")
    return f"{_PATH}/{quote(name, safe='')}"


def _embed_input(
    handler: Handler[..., Any], content: bytes, payloads: Payloads
) -> tuple[msgspec.Raw | str, dict[str, str]]:
    """Returns a schedule's ``input``, which has to be JSON or text, and the headers for it."""
    encoded, headers = encode_input(handler, payloads, content, {})
    is_batch = encoded.startswith(b'["[encoded item: ')  # its items are already tokens
    if encoded != content and not is_batch:
        return make_token("input", encoded), {HEADER: make_header(content, ()), **headers}
    try:
        if handler.signature.content_type == BINARY:
            return encoded.decode(), {**headers, "content-type": BINARY}
        return msgspec.json.decode(encoded, type=msgspec.Raw), {**headers}
    except (UnicodeDecodeError, msgspec.DecodeError) as error:
        raise ValueError(
            f"can't schedule {handler!r} with these arguments, because a schedule stores only "
            f"standard JSON or UTF-8 text: {error}"
        ) from error
