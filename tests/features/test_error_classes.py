"""``Cancelled`` and ``AlreadyRunning`` reach every caller, and are stored as plain errors."""

import asyncio

import pytest

import perdure
from perdure import AesGcmCodec, AlreadyRunning, App, Service, TerminalError, Workflow, handler
from perdure import sync as blocking
from perdure.engine.outcomes import ALREADY_INVOKED, CANCELED, DEADLINE_EXCEEDED, KILLED
from perdure.sdk.errors import Failure
from perdure.sdk.runtime.payloads import payloads_for
from perdure.sdk.serialization.error_codec import from_failure, to_failure
from perdure.testing import Durable

CODEC = AesGcmCodec({"k1": bytes(32)})
callers = Service("ErrorClassCallers", elsewhere=True)
sync_callers = blocking.Service("ErrorClassSyncCallers", elsewhere=True)


class Cancelled(TerminalError, code=409):
    """A program's own error, which has the same name as perdure's."""


class ErrorClassDeploy(Workflow, elsewhere=True):
    @handler
    async def run(self) -> None:
        await asyncio.sleep(60)


@callers.handler
async def deploy(key: str) -> None:
    await ErrorClassDeploy(key).run()


@sync_callers.handler
def deploy_blocking(key: str) -> str:
    try:
        blocking.wait(ErrorClassDeploy(key).run())
    except (blocking.AlreadyRunning, blocking.Cancelled) as error:
        return type(error).__name__
    return "deployed"


@pytest.mark.parametrize("codec", [None, CODEC])
def test_callers_receive_the_classes(durable: Durable, codec: AesGcmCodec | None) -> None:
    durable.serve(App(callers, sync_callers, ErrorClassDeploy, codec=codec))
    client = durable.client
    parent, sync_parent = durable.start(deploy, "a"), durable.start(deploy_blocking, "b")
    for target, args in ((ErrorClassDeploy("a").run, ()), (deploy, ("a",))):
        with pytest.raises(AlreadyRunning):
            client.call(target, *args)
    assert durable.run(deploy_blocking, "a").result == "AlreadyRunning"

    for key in "ab":
        child = client.lookup(ErrorClassDeploy(key).run)
        child.cancel()
        assert type(child.status().error) is perdure.Cancelled
    with pytest.raises(perdure.Cancelled):
        _ = parent.result
    assert sync_parent.result == "Cancelled"


@pytest.mark.parametrize(
    ("code", "message", "kind"),
    [
        (ALREADY_INVOKED.code, ALREADY_INVOKED.message, AlreadyRunning),
        (CANCELED.code, CANCELED.message, perdure.Cancelled),
        (409, "Cancelled", perdure.Cancelled),
        (KILLED.code, KILLED.message, TerminalError),
        (500, "cancelled", TerminalError),
    ],
)
def test_failure_is_passed_on_unchanged(code: int, message: str, kind: type) -> None:
    failure = Failure(code, message, {})
    error = from_failure(failure)
    assert (type(error), to_failure(error)) == (kind, failure)
    encoded = payloads_for(CODEC).encode_error(error)
    assert encoded.message == message or encoded.message.startswith("[encoded TerminalError")
    assert not encoded.metadata


def test_deadline_is_a_cancellation() -> None:
    error = from_failure(Failure(DEADLINE_EXCEEDED.code, DEADLINE_EXCEEDED.message, {}))
    assert type(error) is perdure.DeadlineExceeded
    assert isinstance(error, perdure.Cancelled)


@pytest.mark.parametrize("error", [perdure.Cancelled("by the customer"), Cancelled("cancelled")])
def test_raised_error_keeps_its_class(error: TerminalError) -> None:
    assert type(from_failure(to_failure(error))) is type(error)


@pytest.mark.parametrize(
    ("name", "kind"), [("Cancelled", Cancelled), ("AlreadyRunning", TerminalError)]
)
def test_programs_own_error_is_not_mistaken_for_a_namesake(name: str, kind: type) -> None:
    metadata = {"perdure-error": name, "perdure-module": "another_program"}
    assert type(from_failure(Failure(409, "cancelled", metadata))) is kind
