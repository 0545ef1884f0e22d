"""Tests for tokens.py."""

import asyncio

import pytest
import tokens

from perdure.testing import Durable


def test_readers_see_only_the_last_try(durable: Durable, monkeypatch: pytest.MonkeyPatch) -> None:
    tries = list[str]()

    async def think(question: str):
        tries.append(question)
        for number in range(3):
            yield f"{len(tries)}.{number} "
            await asyncio.sleep(0)
        if len(tries) == 1:
            raise ConnectionError("the model has hung up")

    monkeypatch.setattr(tokens, "think", think)
    run = durable.run(tokens.write, "why?")
    assert run.result == "2.0 2.1 2.2 "
    assert run.published == ["2.0 ", "2.1 ", "2.2 "]
    assert len(tries) == 2
