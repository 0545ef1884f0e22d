"""A step's final failure keeps its exception's class, message, line and traceback."""

import asyncio
import logging
import pickle

import pytest

from perdure import Retry, Service, StepFailed, TerminalError, step
from perdure.proto import step_errors
from perdure.sdk.runtime.payloads import payloads_for
from perdure.sdk.runtime.step_errors import encode_step_error, restore_step_error
from perdure.sdk.serialization.aes_gcm import AesGcmCodec

invoices = Service("FailingInvoices", elsewhere=True)


class SoldOut(TerminalError, code=409):
    left: int


def read_total(fields):
    return fields["total"]


@step(retry=Retry(tries=2, first=0))
def exhausted() -> None:
    read_total({})


@step(final=LookupError)
async def final() -> None:
    read_total({})


@step(final=LookupError)
async def grouped() -> None:
    async def read():
        read_total({})

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(read())


@step
def refused() -> None:
    raise TerminalError("no", code=403)


@step
def sold_out() -> None:
    raise SoldOut("no tea", left=0)


@invoices.handler
async def explain(name: str) -> list[object]:
    try:
        await globals()[name]()
    except StepFailed as error:
        await asyncio.sleep(3600)  # so that the error is read again, in a replay
        return [
            error.exception_type,
            error.exception_message,
            error.exception_location.partition(" in ")[2],
            'fields["total"]' in error.exception_traceback,
            error.caused_by(OSError, LookupError) and error.caused_by((OSError | KeyError,)),
        ]


@invoices.handler
async def propagate(name: str) -> None:
    await globals()[name]()


@pytest.mark.parametrize("name", ["exhausted", "final", "grouped"])
def test_handler_sees_the_original_exception(durable, name):
    assert durable.run(explain, name).result == ["KeyError", "'total'", "read_total", True, True]


def test_terminal_error_is_its_own_cause(durable):
    assert durable.run(explain, "refused").result == [
        "TerminalError",
        "no",
        "refused",
        False,
        False,
    ]


@pytest.mark.parametrize(("name", "kind"), [("exhausted", TerminalError), ("sold_out", SoldOut)])
def test_caller_receives_no_traceback(durable, name, kind):
    with pytest.raises(kind) as raised:
        _ = durable.run(propagate, name).result
    assert raised.value.metadata == {}


def _raised(error):
    try:
        raise error
    except TerminalError:
        return error


def test_codec_hides_the_message_and_the_traceback():
    payloads = payloads_for(AesGcmCodec({"a": bytes(32)}))
    failure = encode_step_error(_raised(TerminalError("card 4242")), payloads)
    assert "card 4242" not in repr(failure)
    assert failure.metadata[step_errors.LOCATION].endswith(" in _raised")
    restored = restore_step_error(payloads.decode_error(failure), payloads)
    assert restored.exception_message == "card 4242"
    assert restored.exception_traceback.endswith("TerminalError: card 4242\n")


def test_huge_or_invalid_text_is_stored_in_a_small_failure():
    payloads = payloads_for(None)
    failure = encode_step_error(_raised(TerminalError("\udc80" + "x" * 10**6)), payloads)
    assert sum(len(text.encode()) for text in failure.metadata.values()) < 20_000
    restored = restore_step_error(payloads.decode_error(failure), payloads)
    assert pickle.loads(pickle.dumps(restored)).exception_message.startswith("\\udc80x")


def test_failure_of_an_earlier_release_has_no_description():
    error = restore_step_error(TerminalError("KeyError: 'total'"), payloads_for(None))
    assert (error.exception_type, error.caused_by(KeyError)) == ("", False)


def test_logging_filter_that_raises_fails_the_attempt(durable, monkeypatch):
    errors = [LookupError("request_id")]

    def add_request_id(record):
        if errors:
            raise errors.pop()
        return True

    @step
    async def fetch() -> str: ...

    @invoices.handler
    async def download() -> str:
        return await fetch()

    durable.stub(fetch, "invoice", fails=[ConnectionError()])
    monkeypatch.setattr(logging.getLogger("perdure.handlers"), "filters", [add_request_id])
    assert (durable.run(download).result, errors) == ("invoice", [])
