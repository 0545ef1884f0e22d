"""Functions for handlers: awakeables, signals, time, chance, changed code."""

import asyncio
import uuid
from base64 import urlsafe_b64encode
from datetime import UTC, datetime
from functools import partial
from random import Random
from typing import Any, Generic, TypeVar

import msgspec

from perdure.core.ids import IdError, parse_awakeable_id
from perdure.sdk.api.calls import Call, Sent
from perdure.sdk.errors import TerminalError
from perdure.sdk.protocol import commands
from perdure.sdk.protocol.journal import Notification
from perdure.sdk.protocol.wire import FAILURE
from perdure.sdk.runtime.awaited import watch_value
from perdure.sdk.runtime.invocation import Invocation, current
from perdure.sdk.runtime.loop import DurableFuture
from perdure.sdk.runtime.results import read_result, read_signal
from perdure.sdk.serialization.codecs import Use, codec_for
from perdure.sdk.serialization.untyped import encode_message, encode_untyped

T = TypeVar("T")


class Info(msgspec.Struct, frozen=True):
    """The invocation that runs. ``retries``: failed attempts since its last progress."""

    id: str
    key: str
    headers: dict[str, str]
    retries: int


def invocation() -> Info:
    """Returns the ``id``, ``key``, ``headers`` and ``retries`` of the invocation that runs."""
    running = current()
    start = running.start
    return Info(start.name, start.key, running.journal.headers, start.retries)


def running(invocation_id: str, kind: type[T] = object) -> Sent[T]:  # type: ignore[assignment]
    """Returns another invocation by its id, to wait for it, signal or cancel it.

    ``kind``: the type of its result.
    """
    return Sent(current(), invocation_id, codec_for(Any if kind is object else kind))


class Awakeable(DurableFuture[T], Generic[T]):
    """A value from outside: pass ``id`` on, and await the awakeable.

    Clients resolve it with ``client.resolve(id, value)``, other handlers with ``resolve``, and
    everything else with ``POST /restate/awakeables/{id}/resolve`` of the ingress.
    """

    id: str


def awakeable(kind: type[T]) -> Awakeable[T]:
    """Returns an awakeable for a value of this type."""
    invocation = current()
    number = invocation.journal.next_signal()
    made: Awakeable[T] = Awakeable(invocation.loop, None, number)
    raw = invocation.start.id + number.to_bytes(4)
    made.id = f"sign_1{urlsafe_b64encode(raw).decode().rstrip('=')}"
    read = partial(read_signal, codec_for(kind, Use.SIGNAL), f"awakeable {made.id}")
    invocation.expect_signal_into(made, read)
    return made


def resolve(awakeable_id: str, value: Any = None) -> None:
    """Resolves an awakeable of another invocation."""
    invocation = current()
    _check_id(awakeable_id)
    content = invocation.payloads.encode(encode_untyped(value))
    invocation.journal.add(commands.complete_awakeable(awakeable_id, content))


def reject(awakeable_id: str, error: str | Exception) -> None:
    """Makes an awakeable of another invocation raise an error."""
    _check_id(awakeable_id)
    failed = error if isinstance(error, TerminalError) else TerminalError(str(error))
    invocation = current()
    failure = invocation.payloads.encode_error(failed)
    invocation.journal.add(commands.complete_awakeable(awakeable_id, failure))


def _check_id(awakeable_id: str) -> None:
    """Ids often come from outside, such as a webhook. Trying again doesn't make them right."""
    try:
        parse_awakeable_id(awakeable_id)
    except IdError as error:
        raise TerminalError(f"{awakeable_id!r} is no awakeable: {error}", code=400) from None


def signal(name: str, kind: type[T]) -> "DurableFuture[T]":
    """Returns a future for the next signal of this name, which ``Sent.signal`` sends."""
    invocation = current()
    made: DurableFuture[T] = DurableFuture(invocation.loop, None, name)
    read = partial(read_signal, codec_for(kind, Use.SIGNAL), f"signal {name}")
    invocation.expect_signal_into(made, read)
    watch_value(made, f"signal {name}")
    return made


async def stream(*messages: Any, name: str = "") -> None:
    """Publishes messages between steps. They are in the journal, so a replay doesn't repeat them.

        await stream({"done": 3, "of": 10})

    Readers find them in the stream of the invocation. ``name``: a further stream beside the main
    one. Steps publish with ``streams.open``, which is quicker.
    """
    invocation = current()
    journal = invocation.journal
    items = b",".join(invocation.payloads.encode_message(encode_message(each)) for each in messages)
    place = b',"stream":%b' % encode_message(f"/{name}") if name else b""
    content = b'{"messages":[%b]%b}' % (items, place)  # the server reads this envelope
    request = commands.Request("perdure.Streams", "append", "", content, {}, None)
    id_completion, completion = journal.next_completion(), journal.next_completion()
    made: Call[None] = Call(invocation, id_completion, completion)
    invocation.expect_into(made, _read_nothing)
    journal.add(commands.call(request, id_completion=id_completion, completion=completion))
    await made


def _read_nothing(notification: Notification) -> None:
    """Raises the failure of a call whose result the handler doesn't need."""
    if notification.kind == FAILURE:
        read_result(codec_for(Any), notification)


def now() -> datetime:
    """Returns the current time. A replay gets the same."""
    invocation = current()
    completion = invocation.journal.next_completion()
    recorded = invocation.record_now(completion, "now", lambda: b"%d" % invocation.clock.now_ms())
    return datetime.fromtimestamp(int(recorded) / 1000, UTC)


async def sleep_until(moment: datetime) -> None:
    """Waits until a moment, which must have a time zone."""
    if moment.tzinfo is None:
        raise ValueError("the moment has no time zone: use datetime.now(UTC) or another zone")
    await asyncio.sleep((moment - now()).total_seconds())


def rng() -> Random:
    """Returns the random numbers of this invocation. A replay gets the same ones."""
    return get_rng(current(), "rng")


def uuid4() -> uuid.UUID:
    """Returns a random UUID. A replay gets the same."""
    return uuid.UUID(int=get_rng(current(), "uuid").getrandbits(128), version=4)


def get_rng(invocation: Invocation, purpose: str) -> Random:
    """Returns the invocation's generator for one purpose, which no other purpose advances."""
    found = invocation.rngs.get(purpose)
    if found is None:
        seed = invocation.start.seed if invocation.part_seed is None else invocation.part_seed
        found = invocation.rngs[purpose] = Random(f"{seed} {purpose}")
    return found


def changed(name: str) -> bool:
    """Returns whether this invocation runs the new code of a change.

    Invocations that had passed this line before the change go on with the old one:

        if changed("fraud-check"):
            await check(order)

    Those that reach it later run the new one. If it is only for those that begin from now on, ask
    in the first line of the handler, and use the answer here.
    """
    return current().record_if_new(f"changed {name}", lambda: b"true") is not None
