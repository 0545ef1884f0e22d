"""The handlers of the power tests. Their process never loses power, and neither does its ledger."""

import os
import zlib
from pathlib import Path

from tests.system.power.acknowledgements import AT_MOST_ONCE_STEP, book_of
from tests.system.process.ledger import LedgerWriter, Line

from perdure import Object, OutcomeUnknown, Service, handler, state, step

_ledger = LedgerWriter(Path(os.environ["POWER_LEDGER"]))
shop = Service("Shop")


@shop.handler
async def order(name: str) -> list[str]:
    first = await work(name, 0, "")
    second = await work(name, 1, first)
    try:
        third = await publish(name, second)
    except OutcomeUnknown:
        third = "unknown"
    await Book(book_of(name)).add(name)
    return [first, second, third]


@step
async def work(name: str, index: int, previous: str) -> str:
    return _record(name, index, previous)


@step(at_most_once=True)
async def publish(name: str, previous: str) -> str:
    return _record(name, AT_MOST_ONCE_STEP, previous)


class Book(Object):
    """A list of names, which shows both lost and repeated calls."""

    entries = state("")

    @handler
    async def add(self, name: str) -> None:
        self.entries += f" {name}"

    @handler(shared=True)
    async def get(self) -> str:
        return self.entries


class Box(Object):
    """A large value, which fills the log and the tables."""

    text = state("")

    @handler
    async def put(self, text: str) -> None:
        self.text = text

    @handler(shared=True)
    async def checksum(self) -> int:
        return zlib.crc32(self.text.encode())


def _record(name: str, index: int, previous: str) -> str:
    if previous:  # A step starts only once the result of the previous one is durable.
        _ledger.append(Line("seen", name, index - 1, previous, "-"))
    nonce = os.urandom(4).hex()
    _ledger.append(Line("ran", name, index, nonce, "-"))
    return nonce
