"""Checking state for changes is cheap and moves no write. Mappings are listed by prefix."""

import asyncio

import pytest
from pydantic import BaseModel, computed_field
from tests.sdk.simulated_server import SimulatedServer

from perdure import Object, handler, mapping, state
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType
from perdure.sdk.protocol import commands, wire
from perdure.sdk.runtime.handler_attempt import current
from perdure.sdk.runtime.loop import DurableLoop


class Line(BaseModel):
    numbers: list[int] = []


def serve(owner, seed=1, **options):
    (method,) = owner.handlers.values()
    return SimulatedServer(method.run, seed, key="ada", input=b"", **options)


def wait():
    """Returns a durable future that has no task, like the result of a step."""
    attempt = current()
    completion = attempt.journal.next_completion()
    attempt.journal.add(commands.Command(MessageType.SLEEP_COMMAND, wire.number(11, completion)))
    return attempt.expect(completion, lambda _: None)


async def in_sequence(size):
    for _ in range(size):
        await wait()


@pytest.mark.parametrize(
    ("kind", "work"),
    [
        (list[int], lambda size: asyncio.gather(*(wait() for _ in range(size)))),
        (list[int], lambda size: asyncio.wait([wait() for _ in range(size)])),
        (Line, in_sequence),
    ],
)
def test_unchanged_state_is_not_serialized_for_each_result(kind, work):
    class Cart(Object, elsewhere=True):
        items = state(factory=kind)

        @handler
        async def fill(self) -> None:
            assert self.items == kind()
            await work(20)

    written, codec = [], Cart.items.codec
    Cart.items._codec = codec._replace(write=lambda v: written.append(v) or codec.write(v))
    serve(Cart, cut=0, close=0).run()
    assert 1 <= len(written) <= 3


@pytest.mark.parametrize("seed", range(10))
def test_journal_is_the_same_as_with_a_full_check_at_every_wait(seed, monkeypatch):
    outside = []

    class Volatile(BaseModel):
        @computed_field
        def size(self) -> int:
            return len(outside)

    class Cart(Object, elsewhere=True):
        plain = state(factory=list[int])
        line = state(factory=Line)
        volatile = state(factory=Volatile)

        @handler
        async def fill(self) -> None:
            def change(_=None):
                for numbers in lists:
                    numbers.append(len(numbers))

            async def change_and_revert():
                await wait()
                change()
                await wait()
                self.line.numbers.pop()

            outside.clear()
            self.volatile = Volatile()
            lists = self.plain, self.line.numbers, outside
            futures = [wait() for _ in range(6)]
            futures[0].add_done_callback(change)
            asyncio.get_running_loop().call_later(1, change)
            await asyncio.gather(*futures, asyncio.shield(wait()), change_and_revert())
            self.line.numbers = [*self.line.numbers]  # only marks the field as set
            await wait()
            self.line.numbers = [*self.line.numbers]
            change()

    def record():
        server = serve(Cart, seed)
        server.run()
        return [(kind, kind == MessageType.SET_STATE_COMMAND and p) for kind, p in server.journal]

    journal = record()
    monkeypatch.setattr(DurableLoop, "identify_lull", lambda _: object())
    Cart.line._codec = Cart.line.codec._replace(take_image=lambda _: None)
    assert record() == journal


class Account(Object, elsewhere=True):
    cards = mapping(str)

    @handler
    async def list_cards(self) -> list[str]:
        return await self.cards.keys()


def replay_list(prefix):
    keys = pb.StateKeys(keys=[b"cards/main", b"orders/1"])
    result = pb.NotificationMessage(completion_id=1, state_keys=keys).SerializeToString()
    server = serve(Account)
    server.journal += (
        commands.list_keys(1, prefix),
        (MessageType.GET_LAZY_STATE_KEYS_COMPLETION, result),
    )
    return pb.OutputCommandMessage.FromString(server.run()).value.content


def test_mapping_asks_for_its_own_keys():
    server = serve(Account)
    server.advance()
    command = pb.GetLazyStateKeysCommandMessage.FromString(server.journal[-1][1])
    assert command.key_prefix == b"cards/"


@pytest.mark.parametrize("prefix", ["", "car", "cards/"])
def test_recorded_list_may_contain_other_keys(prefix):
    assert replay_list(prefix) == b'["main"]'


@pytest.mark.parametrize("prefix", ["orders/", "cards/m"])
def test_recorded_list_that_may_lack_keys_is_a_mismatch(prefix):
    with pytest.raises(AssertionError, match=f'list of state keys under "{prefix}"'):
        replay_list(prefix)
