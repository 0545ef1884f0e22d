"""The object that a client's ``using`` returns can make any number of calls."""

import asyncio
from pathlib import Path

import pytest

from perdure import Embedded, Service
from perdure.testing import Durable

echoes = Service("ReusedOptions", elsewhere=True)


@echoes.handler
async def echo(number: int) -> int:
    return number


def test_each_call_gets_its_own_automatic_key(durable: Durable) -> None:
    durable.serve(echoes)
    labelled = durable.client.using(labels={"team": "a"})
    assert [labelled.call(echo, number) for number in (1, 2)] == [1, 2]
    assert [labelled.send(echo, number).result() for number in (3, 4)] == [3, 4]


def test_calls_share_an_explicit_key(durable: Durable) -> None:
    durable.serve(echoes)
    keyed = durable.client.using(idempotency_key="once")
    assert [keyed.call(echo, number) for number in (1, 2)] == [1, 1]


@pytest.mark.slow
def test_concurrent_calls_get_their_own_keys(tmp_path: Path) -> None:
    async def main() -> list[int]:
        async with Embedded(tmp_path, echoes) as client:
            scoped = client.using(scope="acme")
            return await asyncio.gather(*(scoped.call(echo, number) for number in range(3)))

    assert asyncio.run(main()) == [0, 1, 2]
