"""Results that many requests share."""

import asyncio

import pytest

from perdure.admin.api.http.background_scans import BackgroundScans
from perdure.admin.api.http.result_cache import SharedResults


def test_requests_share_a_result_and_get_the_former_meanwhile() -> None:
    made: list[int] = []

    async def make() -> int:
        made.append(len(made))
        await asyncio.sleep(0)
        return made[-1]

    async def run() -> None:
        shared = SharedResults()
        assert await asyncio.gather(*(shared.get("x", 60, make) for _ in range(5))) == [0] * 5
        assert (await shared.get("x", 60, make), made) == (0, [0])
        shared._made["x"] = shared._made["x"]._replace(cpu_seconds=0)
        assert await shared.get("x", 0, make) == 0  # a new one is being made
        await shared._tasks["x"]
        assert (await shared.get("x", 60, make), made) == (1, [0, 1])

    asyncio.run(run())


def test_failure_is_not_kept() -> None:
    async def fail() -> int:
        raise ValueError("no")

    async def succeed() -> int:
        return 1

    async def run() -> None:
        shared = SharedResults()
        with pytest.raises(ValueError, match="no"):
            await shared.get("x", 60, fail)
        await asyncio.sleep(0)
        assert await shared.get("x", 60, succeed) == 1

    asyncio.run(run())


@pytest.mark.parametrize("kind", [SharedResults, BackgroundScans])
def test_clearing_also_discards_a_result_that_is_being_computed(kind) -> None:
    async def run() -> None:
        cache, has_started, may_finish = kind(), asyncio.Event(), asyncio.Event()

        async def read(text: str) -> str:
            async def make() -> str:
                has_started.set()
                if text == "erased":
                    await may_finish.wait()
                return text

            async def scan():
                yield await make()

            if kind is SharedResults:
                return await cache.get("x", 3600, make)
            return await cache.read_once("x", scan())

        earlier = asyncio.create_task(read("erased"))
        await has_started.wait()
        cache.clear()
        assert await read("clean") == "clean"
        may_finish.set()
        assert (await earlier, await read("newer")) == ("erased", "clean")
        cache.clear()
        assert await read("newer") == "newer"

    asyncio.run(run())
