"""A signal that was accepted but never read is reported, and one that was read isn't."""

import asyncio

import pytest

from perdure import Service, TerminalError, continue_as_new, signal
from perdure.embed.testing.durable import Durable

pytestmark = pytest.mark.slow

UNREAD = "ended without reading the signal"


@pytest.fixture
def run(caplog):
    """Runs a handler twice, signals it during its first sleep, and returns the warnings."""

    def run(function, *names, cancels=False):
        service = Service("Inbox", elsewhere=True)
        handler = service.handler(function)

        @service.handler
        async def drive() -> None:
            sent = handler.send()
            await asyncio.sleep(5)
            for name in names:
                await sent.signal(name, 1)
            if cancels:
                await sent.cancel()
            await asyncio.gather(sent.result(), return_exceptions=True)

        with Durable() as durable:
            durable.serve(service)
            for _ in range(2):
                assert durable.run(drive).result is None
        return [text for text in caplog.messages if UNREAD in text]

    return run


async def ignores() -> None:
    await asyncio.sleep(60)


async def fails() -> None:
    await asyncio.sleep(60)
    raise TerminalError("no")


async def reads_one() -> None:
    await asyncio.sleep(60)
    await signal("comment", int)


async def times_out() -> None:
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(signal("comment", int), 1)
    await asyncio.sleep(60)


async def abandons_its_wait() -> None:
    await asyncio.wait([signal("comment", int)], timeout=1)
    await asyncio.sleep(60)


async def reads_both() -> None:
    await signal("comment", int)
    await asyncio.sleep(60)
    await signal("comment", int)


async def polls() -> None:
    waits = [signal("comment", int), signal("comment", int)]
    await asyncio.sleep(60)
    assert all(each.done() for each in waits)


async def awaits_later() -> None:
    waits = [signal("comment", int), signal("comment", int)]
    await asyncio.sleep(60)
    await asyncio.gather(*waits)


async def listens() -> None:
    async def listen():
        while True:
            await signal("comment", int)

    listener = asyncio.create_task(listen())
    await asyncio.wait([listener], timeout=1)
    await asyncio.sleep(60)
    listener.cancel()
    await asyncio.wait([listener])


async def continues(is_first: bool = True) -> None:
    if is_first:
        await asyncio.sleep(60)
        continue_as_new(False)
    await reads_both()


@pytest.mark.warns(UNREAD)
@pytest.mark.parametrize("function", [ignores, fails, reads_one, times_out, abandons_its_wait])
def test_unread_signal_is_reported_once(run, function):
    (text,) = run(function, *["comment"] * (2 if function is reads_one else 1))
    assert f"Inbox/{function.__name__} {UNREAD} 'comment'" in text
    assert "inv_" in text


@pytest.mark.parametrize("function", [reads_both, polls, awaits_later, listens, continues])
def test_signal_that_is_read_is_not_reported(run, function):
    assert not run(function, "comment", "comment")


def test_cancelled_handler_is_not_reported(run):
    assert not run(ignores, "comment", cancels=True)


@pytest.mark.warns(UNREAD)
def test_only_a_few_names_are_reported(run):
    assert len(run(ignores, *(f"comment-{number}" for number in range(12)))) == 10
