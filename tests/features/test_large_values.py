"""Large state and large results: what they cost, and what users are told."""

import asyncio
from pathlib import Path

import pytest

from perdure import Embedded, InvocationPaused, Object, Service, handler, mapping, state, step
from perdure.core.limits import FRAME_BYTES_MAX
from perdure.sdk.api.states import STATE_WARNING_BYTES
from perdure.sdk.runtime.handler_attempt import current
from perdure.testing import Durable

exports = Service("LargeExports", elsewhere=True)


class Catalogue(Object, elsewhere=True):
    size = state(0)
    owner = state("nobody")
    parts = mapping(int)

    @handler
    async def fill(self, count: int) -> None:
        self.size = count
        for number in range(count):
            self.parts[str(number)] = number

    @handler
    async def read(self) -> list[object]:
        received = sorted(current().start.state)
        return [self.size, self.owner, await self.parts.get("7"), received]


class EagerCatalogue(Catalogue, elsewhere=True, lazy_state=False):
    """Receives all of its state, like every object before release 0.6.0."""


class Chat(Object, elsewhere=True):
    messages = state(factory=list[str])

    @handler
    async def add(self, size: int) -> None:
        self.messages.append("x" * size)


@step
async def render() -> bytes:
    return bytes(FRAME_BYTES_MAX)


@exports.handler
async def large_result() -> bytes:
    return bytes(FRAME_BYTES_MAX)


@exports.handler
async def large_step_result() -> None:
    await render()


def test_mapping_entries_are_not_sent_with_each_call(durable: Durable) -> None:
    durable.run(Catalogue("a").fill, 20)
    assert durable.run(Catalogue("a").read).result == [20, "nobody", 7, ["owner", "size"]]


@pytest.mark.parametrize("kind", [Catalogue, EagerCatalogue])
def test_journal_is_the_same_as_with_all_state(durable: Durable, kind) -> None:
    """In particular, a field without a value isn't fetched from the server."""
    assert durable.run(kind("a").fill, 1).journal == ["set size", "set parts/0"]
    assert durable.run(kind("a").read).journal == ["get size", "get owner", "get parts/7"]


def test_large_field_draws_one_warning(durable: Durable, caplog: pytest.LogCaptureFixture) -> None:
    durable.run(Chat("a").add, STATE_WARNING_BYTES // 2)
    assert not caplog.messages
    for key in "aab":
        durable.run(Chat(key).add, STATE_WARNING_BYTES)
    (warning,) = caplog.messages
    assert "Chat.messages holds 150 kB" in warning and "`mapping`" in warning


@pytest.mark.slow
@pytest.mark.parametrize("target", [large_result, large_step_result])
def test_caller_is_told_that_a_result_is_too_large(tmp_path: Path, target) -> None:
    async def call() -> None:
        async with Embedded(tmp_path, exports) as engine:
            with pytest.raises(InvocationPaused):
                await asyncio.wait_for(engine.call(target), 60)

    asyncio.run(call())
