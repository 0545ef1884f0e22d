"""Functions for use in handlers: awakeables, signals, time, randomness and versioning."""

import asyncio
import sys
import uuid
from base64 import urlsafe_b64encode
from datetime import UTC, datetime
from functools import partial
from random import Random  # noqa: TID251 - seeded by the invocation
from typing import TYPE_CHECKING, Any, Generic, TypeVar, overload

import msgspec

from perdure.core.ids import IdError, parse_awakeable_id
from perdure.sdk import strict_mode
from perdure.sdk.api.calls import Call, Sent
from perdure.sdk.detectors.awaited import watch_value
from perdure.sdk.errors import TerminalError
from perdure.sdk.protocol import commands
from perdure.sdk.protocol.notifications import Notification
from perdure.sdk.protocol.wire import FAILURE
from perdure.sdk.runtime.change_guards import ChangeGuards
from perdure.sdk.runtime.handler_attempt import HandlerAttempt, current
from perdure.sdk.runtime.lookups import note_reading
from perdure.sdk.runtime.loop import DurableFuture
from perdure.sdk.runtime.pending import guarded
from perdure.sdk.runtime.results import read_result, read_signal
from perdure.sdk.runtime.timers import WakeUpTime
from perdure.sdk.runtime.unawaited import guard_future, guard_value
from perdure.sdk.serialization.codecs import Use, codec_for
from perdure.sdk.serialization.untyped import encode_message, encode_untyped
from perdure.sdk.source_location import find_user_code

if TYPE_CHECKING:
    from typing_extensions import TypeForm


T = TypeVar("T")


class Info(msgspec.Struct, frozen=True):
    """Information about the current invocation, as returned by ``invocation()``.

    Attributes:
        id: The ID of the invocation.
        key: The key of the object or workflow, or an empty string in a service.
        headers: The headers of the call that started the invocation. Reading a credential that
            wasn't recorded, such as ``cookie``, raises ``TerminalError``.
        retries: The number of failed attempts since the invocation last made progress. It differs
            between replays, so don't branch on it.
    """

    id: str
    key: str
    headers: dict[str, str]
    retries: int


def invocation() -> Info:
    """Returns the ID, key, headers and retry count of the current invocation.

    Raises:
        OutsideHandler: This function was called in a step or outside a handler.
    """
    running = current()
    start = running.start
    return Info(start.name, start.key, running.journal.headers, start.retries)


@overload
def running(invocation_id: str, kind: type[T] = object) -> Sent[T]: ...  # type: ignore[assignment]
@overload
def running(invocation_id: str, kind: "TypeForm[T]") -> Sent[T]: ...
def running(invocation_id: str, kind: Any = object) -> Sent[Any]:
    """Returns a reference to another invocation.

    Use the reference to wait for the result, send a signal or cancel the invocation:

        total = await running(invocation_id, int).result()

    Args:
        invocation_id: The ID of the invocation.
        kind: The type of the result. By default, the result is decoded as plain JSON.
    """
    return Sent(current(), invocation_id, codec_for(Any if kind is object else kind))


class Awakeable(DurableFuture[T], Generic[T]):
    """A future that is completed from outside the invocation, as returned by ``awakeable``.

    Clients complete it with ``Client.resolve``, other handlers with ``resolve``, and any other
    system with ``POST /perdure/awakeables/{id}/resolve`` on the ingress.

    Attributes:
        id: The ID to pass to whoever will complete the awakeable.
    """

    id: str

    def __str__(self) -> str:
        return "<awakeable: use its .id to hand it out, or await it for its value>"


@overload
def awakeable(kind: type[T]) -> Awakeable[T]: ...
@overload
def awakeable(kind: "TypeForm[T]") -> Awakeable[T]: ...
def awakeable(kind: "TypeForm[T]") -> Awakeable[T]:
    """Creates an awakeable, a future that another system completes by ID.

    Use an awakeable to wait for a callback, a webhook or a human decision. The wait survives
    restarts.

        approval = awakeable(bool)
        await email_manager(approval.id)  # a step
        is_approved = await approval

    Args:
        kind: The type of the expected value.
    """
    attempt = current()
    number = attempt.journal.next_signal()
    made: Awakeable[T] = Awakeable(attempt.loop, None, number)
    raw = (attempt.run.part_id or attempt.start.id) + number.to_bytes(4)
    made.id = f"sign_1{urlsafe_b64encode(raw).decode().rstrip('=')}"
    read = partial(read_signal, codec_for(kind, Use.SIGNAL), f"awakeable {made.id}")
    attempt.signals.expect(made, read)
    guard_future(made, "an awakeable")
    return made


def resolve(awakeable_id: str, value: Any = None) -> None:
    """Completes another invocation's awakeable with a value.

    Args:
        awakeable_id: The ID of the awakeable.
        value: The value to deliver. Defaults to None.

    Raises:
        TerminalError: The ID is malformed (``code`` 400).
    """
    attempt = current()
    _check_id(awakeable_id)
    content = attempt.payloads.encode(encode_untyped(value))
    if attempt.observer is not None:
        attempt.observer.on_message("resolve", f"awakeable {awakeable_id}", {"value": value})
    attempt.journal.add(commands.complete_awakeable(awakeable_id, content))


def reject(awakeable_id: str, error: str | Exception) -> None:
    """Completes another invocation's awakeable with an error.

    Awaiting the awakeable then raises the error.

    Args:
        awakeable_id: The ID of the awakeable.
        error: The ``TerminalError`` to raise. If you pass a string or another type of exception,
            its text is used as the message of a new ``TerminalError``.

    Raises:
        TerminalError: The ID is malformed (``code`` 400).
    """
    _check_id(awakeable_id)
    failed = error if isinstance(error, TerminalError) else TerminalError(str(error))
    attempt = current()
    failure = attempt.payloads.encode_error(failed)
    if attempt.observer is not None:
        attempt.observer.on_message("reject", f"awakeable {awakeable_id}", {"error": error})
    attempt.journal.add(commands.complete_awakeable(awakeable_id, failure))


def _check_id(awakeable_id: str) -> None:
    """Raises ``TerminalError`` if an awakeable ID is malformed, since retrying wouldn't help."""
    try:
        parse_awakeable_id(awakeable_id)
    except IdError as error:
        raise TerminalError(f"{awakeable_id!r} is not an awakeable ID: {error}", code=400) from None


@overload
def signal(name: str, kind: type[T]) -> "DurableFuture[T]": ...
@overload
def signal(name: str, kind: "TypeForm[T]") -> "DurableFuture[T]": ...
def signal(name: str, kind: "TypeForm[T]") -> "DurableFuture[T]":
    """Returns a future for the next signal with the given name.

        address = await signal("address", str)

    Clients send signals with ``Started.signal``, and handlers use ``Sent.signal``. Signals that
    arrive early are buffered. Each call to this function receives the next signal in order.

    Args:
        name: The name of the signal.
        kind: The type of the signal's value.
    """
    attempt = current()
    made: DurableFuture[T] = DurableFuture(attempt.loop, None, name)
    made.place = find_user_code()
    read = partial(read_signal, codec_for(kind, Use.SIGNAL), f"signal {name}")
    attempt.signals.expect(made, read)
    if attempt.loop.is_paused:
        guard_value(made, f"signal {name}")
    elif strict_mode.is_enabled:
        watch_value(made, f"signal {name}")
    return made


@guarded
async def stream(*messages: Any, name: str = "") -> None:
    """Publishes messages to the invocation's stream from a handler.

        await stream({"done": 3, "of": 10})

    The messages are recorded in the journal, so a replay doesn't publish them again. Inside a step,
    use ``streams.open`` instead, which is faster.

    Args:
        messages: The JSON-serializable values to publish.
        name: The name of an additional stream. Defaults to the main stream.
    """
    attempt = current()
    journal = attempt.journal
    items = b",".join(attempt.payloads.encode_message(encode_message(each)) for each in messages)
    place = b',"stream":%b' % encode_message(f"/{name}") if name else b""
    content = b'{"messages":[%b]%b}' % (items, place)  # the server reads this envelope
    request = commands.Request("perdure.Streams", "append", "", content, {}, None)
    id_completion, completion = journal.next_completion(), journal.next_completion()
    made: Call[None] = Call(attempt, id_completion, completion)
    attempt.expect_into(made, _read_nothing)
    journal.add(commands.call(request, id_completion=id_completion, completion=completion))
    appends = attempt.run.appends
    appends.add(completion)
    try:
        await made
    finally:
        appends.discard(completion)


def _read_nothing(notification: Notification) -> None:
    """Raises the error if ``notification`` reports a failure. A successful result is ignored."""
    if notification.kind == FAILURE:
        read_result(codec_for(Any), notification)


def now() -> datetime:
    """Returns the current time in UTC.

    The time is recorded in the journal, so a replay sees the same value. Use this instead of
    ``datetime.now()`` in a handler.
    """
    attempt = current()
    note_reading("now")
    completion = attempt.journal.next_completion()
    recorded = attempt.record_now(completion, "now", lambda: b"%d" % attempt.clock.now_ms())
    return datetime.fromtimestamp(int(recorded) / 1000, UTC)


@guarded
async def sleep_until(moment: datetime) -> None:
    """Sleeps until a given time, using a durable timer that survives restarts.

    To sleep for a duration, use ``asyncio.sleep``, which is also durable in a handler.

    Args:
        moment: When to wake up. If it is in the past, the handler continues immediately.

    Raises:
        ValueError: ``moment`` has no time zone.
    """
    if moment.tzinfo is None:
        raise ValueError("moment has no time zone: use datetime.now(UTC) or another zone")
    wake_up = WakeUpTime(round(moment.timestamp() * 1000))
    await asyncio.sleep((moment - now()).total_seconds(), wake_up)


def rng() -> Random:
    """Returns a random number generator that produces the same sequence on every replay.

    Use this instead of the ``random`` module in a handler. Its values can be computed from the
    invocation's ID, so generate secrets in a step.
    """
    return get_rng(current(), "rng")


def uuid4() -> uuid.UUID:
    """Returns a random UUID that is the same on every replay.

    Use this instead of ``uuid.uuid4()`` in a handler, for example to create an idempotency key. It
    can be computed from the invocation's ID, so generate tokens and other secrets in a step.
    """
    return uuid.UUID(int=get_rng(current(), "uuid").getrandbits(128), version=4)


def get_rng(attempt: HandlerAttempt, purpose: str) -> Random:
    """Returns one of the invocation's deterministic random number generators.

    There is a separate generator for each ``purpose``, so drawing from one doesn't affect the
    others.
    """
    note_reading(purpose)
    found = attempt.run.rngs.get(purpose)
    if found is None:
        part_seed = attempt.run.part_seed
        seed = attempt.start.seed if part_seed is None else part_seed
        found = attempt.run.rngs[purpose] = Random(f"{seed} {purpose}")
    return found


def changed(name: str, *, retired: bool = False) -> bool:
    """Returns whether this invocation should take the new path of a code change.

    Use it to change a handler without breaking in-flight invocations:

        if changed("fraud-check"):
            await check(order)

    It returns False for invocations that had already passed this point when you deployed the
    change, and True for all others. To apply a change only to new invocations, call ``changed`` on
    the first line of the handler and use the result later.

    Calls with the same name agree, so one name can guard several parts of a change. In a loop, the
    result can switch to True at the first of those calls in a later iteration.

    Args:
        name: A name that identifies the change. It is recorded in the journal, so don't rename it.
        retired: Set this when you delete the old branch. The call then returns True and records
            nothing, but still accepts journals that contain the name. ``perdure check`` reports
            when you can retire the call, and later when you can delete it.
    """
    attempt = current()
    if attempt.guards is None:
        attempt.guards = ChangeGuards()
    return attempt.guards.evaluate(attempt, name, sys._getframe(1), is_retired=retired)
