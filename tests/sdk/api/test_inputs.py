"""Inputs that earlier code has accepted are read as they were meant, or wait for code that can."""

import asyncio
import re
from collections.abc import Callable
from dataclasses import asdict, make_dataclass
from typing import Any

import msgspec
import pytest

from perdure import App, Service, step
from perdure.core.clock import SystemClock
from perdure.core.limits import FRAME_BYTES_MAX
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import FrameReader, MessageType, encode_frame
from perdure.proto.runs import Run
from perdure.sdk.api.handlers import Handler
from perdure.sdk.api.inputs import declare_input, sender_headers
from perdure.sdk.api.states import decode_state
from perdure.sdk.runtime.failures import MISMATCH
from perdure.sdk.serialization.codecs import codec_for

Mail = make_dataclass("Mail", [("to", str)])
MailWithCopy = make_dataclass("Mail", [("to", str), ("copy", str, "nobody")])
MailWithText = make_dataclass("Mail", [("to", str), ("text", str)])
Photo = make_dataclass("Photo", [("content", bytes)])
PhotoAsText = make_dataclass("Photo", [("content", str)])
MailToOther = make_dataclass("Mail", [("receiver", str, "nobody")])
EVENT = {"event": {"id": 1}, "data": {"id": 2}}


class _Output:
    def __init__(self) -> None:
        self.sent = b""
        self.closed = asyncio.Event()

    def write(self, data: bytes) -> None:
        self.sent += data

    def close(self) -> None:
        self.closed.set()


def _handler(function: Callable[..., Any]) -> Handler[..., Any]:
    function.__name__ = "remind"
    return Service("Mails", elsewhere=True).handler(function)


def _run(
    handler: Handler[..., Any], payload: bytes, declared: str | None, *steps: str
) -> pb.OutputCommandMessage | pb.ErrorMessage:
    """Runs an attempt that has recorded steps, and returns its output or its failure."""
    entries = [
        (MessageType.RUN_COMMAND, pb.RunCommandMessage(name=name, result_completion_id=number))
        for number, name in enumerate(steps, 1)
    ]
    return _attempt(handler, payload, declared, *entries)


def _attempt(
    handler: Handler[..., Any],
    payload: bytes,
    declared: str | None,
    *entries: tuple[int, Any],
    headers=(),
    run=None,
) -> pb.OutputCommandMessage | pb.ErrorMessage:
    known = len(entries) + 1
    start = pb.StartMessage(debug_id="inv_1", known_entries=known, declared_input=declared, run=run)
    entry = pb.InputCommandMessage(value=pb.Value(content=payload), headers=headers)
    frames = encode_frame(MessageType.START, start.SerializeToString())
    frames += encode_frame(MessageType.INPUT_COMMAND, entry.SerializeToString())
    for kind, message in entries:
        frames += encode_frame(kind, message.SerializeToString())

    async def attempt() -> bytes:
        world = _Output()
        invocation = App(handler.service).invoke(handler, 7, world, SystemClock())
        asyncio.get_running_loop().call_soon(invocation.feed, frames)
        await world.closed.wait()
        return world.sent

    sent = FrameReader(FRAME_BYTES_MAX).feed(asyncio.run(attempt()))
    found = {frame.type: frame.payload for frame in sent}
    if MessageType.ERROR in found:
        return pb.ErrorMessage.FromString(found[MessageType.ERROR])
    return pb.OutputCommandMessage.FromString(found[MessageType.OUTPUT_COMMAND])


def _one(who: str) -> Any:
    return [who]


def _one_with_default(who: str = "ada") -> Any:
    return [who]


def _two(who: str, language: str = "en") -> Any:
    return [who, language]


def _two_in_other_order(language: str = "en", who: str = "you") -> Any:
    return [who, language]


def _two_required(who: str, count: int) -> Any:
    return [who, count]


def _other_name(person: str) -> Any:
    return [person]


def _other_name_and_more(person: str = "you", language: str = "en") -> Any:
    return [person, language]


def _number(who: int) -> Any:
    return [who]


def _nothing() -> Any:
    return []


def _file(content: bytes) -> Any:
    return repr(content)


def _file_or_none(content: bytes | None) -> Any:
    return repr(content)


def _file_and_note(content: bytes, note: str = "") -> Any:
    return repr(content)


def _event(event: dict[str, Any]) -> Any:
    return event


def _event_and_data(event: dict[str, Any], data: dict[str, Any] | None = None) -> Any:
    return event


def _mail(kind: Any) -> Callable[..., Any]:
    def remind(mail: Any) -> Any:
        return asdict(mail)

    remind.__annotations__["mail"] = kind
    return remind


def _mails(mails: list[Mail]) -> Any: ...


def _renamed_mails(mails: list[MailToOther | None]) -> Any: ...


def _renamed_mails_and_more(mails: list[MailToOther], language: str = "en") -> Any: ...


@pytest.mark.parametrize(
    ("old", "arguments", "new", "expected"),
    [
        (_one, ["bo"], _two, ["bo", "en"]),
        (_one, ["bo"], _two_in_other_order, ["bo", "en"]),
        (_one, ["bo"], _two_required, "count is missing"),
        (_one, ["bo"], _other_name, ["bo"]),
        (_one, ["bo"], _other_name_and_more, "who was removed and person, language was added"),
        (_one, ["bo"], _number, "who: Expected `int`, got `str`"),
        (_one, ["bo"], _nothing, []),
        (_nothing, [], _one_with_default, ["ada"]),
        (_nothing, [], _two, "who is missing"),
        (_nothing, [], _one, "who is missing"),
        (_two, ["bo", "de"], _one, ["bo"]),
        (_two, ["bo", "de"], _other_name, "who, language was removed and person was added"),
        (_two, ["bo", "de"], _other_name_and_more, "who was removed and person was added"),
        (_two, ["bo", "de"], _two_in_other_order, ["bo", "de"]),
        (_file, [b'"a","b"'], _file_and_note, """b'"a","b"'"""),
        (_file, [b""], _file_or_none, "b''"),
        (_file_or_none, [b"a"], _file, "b'a'"),
        (_file_or_none, [b"a"], _file_and_note, "b'a'"),
        (_file_and_note, [b"a"], _file, "b'a'"),
        (_file_and_note, [b"a"], _file_or_none, "b'a'"),
        (_file, [b"abcd"], _one, "was declared as bytes"),
        (_one, ["abcd"], _file, "wasn't declared as bytes"),
        (_mail(Photo), [Photo(b"a")], _mail(PhotoAsText), "was recorded as bytes"),
        (_event, [EVENT], _event_and_data, EVENT),
        (_event_and_data, [EVENT, {}], _event, EVENT),
        (_mail(Mail), [Mail("bo")], _mail(MailWithCopy), {"to": "bo", "copy": "nobody"}),
        (_mail(Mail), [Mail("bo")], _mail(MailWithText), "missing required field `text`"),
        (_mail(Mail), [Mail("bo")], _mail(MailToOther), "to was removed and receiver was added"),
        (_mail(MailWithCopy), [MailWithCopy("bo")], _mail(Mail), {"to": "bo"}),
        (_mails, [[Mail("bo")]], _renamed_mails, "to was removed and receiver was added"),
        (_mails, [[Mail("bo")]], _renamed_mails_and_more, "to was removed and receiver was added"),
    ],
)
def test_changed_code_reads_what_was_accepted_or_waits(
    old: Callable[..., Any], arguments: list[Any], new: Callable[..., Any], expected: Any
) -> None:
    before, now = _handler(old).signature, _handler(new)
    found = _run(now, before.encode(tuple(arguments), {}), declare_input(before))
    if isinstance(found, pb.ErrorMessage):
        assert found.next_retry_delay >= 1000
        assert expected in found.message and "Mails/remind (test_inputs.py:" in found.message
    else:
        assert isinstance(found, pb.OutputCommandMessage)
        assert msgspec.json.decode(found.value.content) == expected


@pytest.mark.parametrize("is_declared", [True, False])
def test_mistake_of_a_caller_ends_the_invocation(is_declared: bool) -> None:
    handler = _handler(_two)
    declared = declare_input(handler.signature) if is_declared else None
    found = _run(handler, b'{"language": "de"}', declared)
    assert isinstance(found, pb.OutputCommandMessage)
    assert (found.failure.code, found.failure.message) == (400, "who is missing")


@pytest.mark.parametrize(
    ("old", "argument", "new", "expected"),
    [
        (_one, "bo", _two, ["bo", "en"]),
        (_one, "bo", _two_required, "the body: Expected `object`, got `str`"),
        (_event, EVENT, _event_and_data, EVENT["event"]),  # the names of the new arguments count
        (_event, {"id": 1}, _event_and_data, {"id": 1}),
        (_event, {}, _event_and_data, {}),
    ],
)
def test_callers_need_not_know_new_arguments(
    old: Callable[..., Any], argument: Any, new: Callable[..., Any], expected: Any
) -> None:
    before, now = _handler(old).signature, _handler(new)
    found = _run(now, before.encode((argument,), {}), declare_input(now.signature))
    assert isinstance(found, pb.OutputCommandMessage)
    if isinstance(expected, str):
        assert found.failure.code == 400 and found.failure.message.startswith(expected)
    else:
        assert msgspec.json.decode(found.value.content) == expected


def _filters(filters: dict | None = None) -> Any:
    return [filters]


def _filters_and_more(filters: dict | None = None, dry_run: bool = False) -> Any:
    return [filters, dry_run]


def _send_from(sender, payload, run=None):
    headers = [pb.Header(key=k, value=v) for k, v in sender_headers(_handler(sender)).items()]
    encoded, run = msgspec.json.encode(payload), run and msgspec.msgpack.encode(run)
    output = _attempt(_handler(_filters_and_more), encoded, None, headers=headers, run=run)
    return msgspec.json.decode(output.value.content)


@pytest.mark.parametrize("run", [None, Run(number=1, seed=1)], ids=["first run", "rerun"])
@pytest.mark.parametrize(
    "filters", [{"tenant": "acme"}, {"filters": {"tenant": "acme"}}, {"dry_run": True}, {}, None]
)
def test_sender_that_lacks_a_new_argument_keeps_its_dictionary(filters, run):
    assert _send_from(_filters, filters, run) == [filters, False]


@pytest.mark.parametrize(
    ("sender", "run"),
    [(_filters_and_more, None), (_one, None), (_filters, Run(number=1, seed=1, continued_lsn=9))],
    ids=["current sender", "unrelated parameter", "continued as new"],
)
def test_other_objects_hold_named_arguments(sender, run):
    arguments = {"filters": {"tenant": "acme"}, "dry_run": True}
    assert _send_from(sender, arguments, run) == [*arguments.values()]


def _renamed_option(filters: dict | None = None, preview: bool = False) -> Any: ...


def _extra_option(filters: dict | None = None, dry_run: bool = False, limit: int = 0) -> Any: ...


def test_unknown_argument_is_ignored_unless_its_sender_may_mean_another() -> None:
    assert _send_from(_extra_option, {"limit": 1}) == [None, False]
    assert _send_from(_renamed_option, {"stray": 1}) == [None, False]
    handler, payload = _handler(_filters_and_more), b'{"preview": true}'
    assert _attempt(handler, payload, None).value.content == b"[null,false]"
    sent = sender_headers(_handler(_renamed_option))
    headers = [pb.Header(key=k, value=v) for k, v in sent.items()]
    assert (
        "looks like a rename" in _attempt(handler, payload, None, headers=headers).failure.message
    )


def test_fields_that_no_code_has_declared_are_ignored() -> None:
    """Such as those of a webhook. Earlier versions declared no names of fields at all."""
    now = _handler(_mail(MailToOther))
    declared = declare_input(_handler(_mail(Mail)).signature)
    for payload, accepted_by in [(b'{"id": 1}', declared), (b'{"to": "bo"}', declared[:-5])]:
        found = _run(now, payload, accepted_by)
        assert isinstance(found, pb.OutputCommandMessage)
        assert msgspec.json.decode(found.value.content) == {"receiver": "nobody"}


def test_caller_errs_also_if_an_earlier_version_declared_the_same() -> None:
    handler = _handler(_mail(Mail))
    found = _run(handler, b"{}", declare_input(handler.signature)[:-5])
    assert isinstance(found, pb.OutputCommandMessage) and found.failure.code == 400


def test_input_that_was_read_before_is_no_mistake() -> None:
    handler = _handler(_number)
    found = _run(handler, b'"bo"', declare_input(handler.signature), "charge")
    assert isinstance(found, pb.ErrorMessage) and "Expected `int`" in found.message


def test_state_that_earlier_code_has_stored_is_named() -> None:
    with pytest.raises(ValueError, match=r"Stock.left has a stored value .*got `str`"):
        decode_state(codec_for(int), "Stock.left", b'"5"')


@step
def count() -> int:
    return 1


@Service("Bank", elsewhere=True).handler
async def transfer() -> int: ...


@pytest.mark.parametrize("source", [count, transfer])
def test_result_that_its_new_type_cannot_read_waits(source: Any) -> None:
    """A handler that catches errors would go on as if the work had failed."""

    async def remind() -> str:
        try:
            return str(await source())
        except Exception:
            return "refunded"

    run = pb.RunCommandMessage(name="count", result_completion_id=1)
    call = pb.CallCommandMessage(service_name="Bank", handler_name="transfer")
    call.invocation_id_notification_idx, call.result_completion_id = 1, 2
    result = pb.NotificationMessage(value=pb.Value(content=b'"paid"'))
    if source is count:
        result.completion_id = 1
        entries = [(MessageType.RUN_COMMAND, run), (MessageType.RUN_COMPLETION, result)]
    else:
        result.completion_id = 2
        entries = [(MessageType.CALL_COMMAND, call), (MessageType.CALL_COMPLETION, result)]
    found = _attempt(_handler(remind), b"", None, *entries)
    assert isinstance(found, pb.ErrorMessage) and found.code == MISMATCH
    expected = (
        r"the result of (count|transfer)   test_inputs.py:\d+\n  now +Expected `int`, got `str`"
    )
    assert re.search(expected + r"   test_inputs.py:\d+ in remind", found.message)
