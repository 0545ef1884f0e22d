"""The async fixture offers everything that the synchronous one does."""

import asyncio
import re
from datetime import timedelta
from pathlib import Path

import pytest

from perdure import Service, signal, stream
from perdure.testing import AsyncDurable

API = (Path(__file__).parents[2] / "docs/python/api.md").read_text()
desk = Service("AsyncDesk", elsewhere=True)


@desk.handler
async def ask() -> int:
    await stream("waiting")
    return await signal("answer", int)


def test_every_public_member_has_a_counterpart():
    names = re.findall(r"^#+ `?Durable\.(\w+)", API, re.MULTILINE)
    assert "now" in names
    assert [name for name in names if not hasattr(AsyncDurable, name)] == []


def test_fixture_works_without_pytest(tmp_path):
    async def test():
        async with AsyncDurable() as durable:
            durable.serve(desk)
            start, run = durable.now, await durable.start(ask)
            await durable.advance(days=1)
            assert durable.now - start >= timedelta(days=1)
            assert await durable.published(run) == ["waiting"]
            with pytest.raises(RuntimeError, match=r"durable_async\.published"):
                _ = run.published
            await durable.signal(run.id, "answer", 7)
            assert run.result == 7
            with pytest.raises(FileNotFoundError):
                await durable.replay(tmp_path)
            with pytest.raises(FileNotFoundError):
                await durable.reproduce(tmp_path / "journal", __name__)

    asyncio.run(test())


def test_async_callback_can_read_the_journal_and_set_limits(durable_async):
    async def answer(run):
        await durable_async.set_limit("@desk", concurrency=1)
        await durable_async.signal(run, "answer", len(await durable_async.journal(run)))

    async def test():
        return {run.result async for run in durable_async.crashes(ask, meanwhile=answer)}

    assert asyncio.run(test()) == {1}
