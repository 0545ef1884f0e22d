"""Semaphores, events and queues that several invocations share."""

import asyncio

from tests.integrations.differential.harness import reports

from perdure import step


@reports("Pool")
def test_global_semaphore(side):
    semaphore = asyncio.Semaphore(1)

    async def main(name):
        async with semaphore:  # reported
            await step(asyncio.sleep)(0.01)

    return main


@reports("signal")
def test_global_event(side):
    ready = asyncio.Event()

    async def main(name):
        if name == "bob":
            await asyncio.sleep(0.001)
            ready.set()
        return await ready.wait()  # reported

    return main


@reports("signal")
def test_global_queue(side):
    queue = asyncio.Queue()

    async def main(name):
        if name == "ada":
            return await queue.get()  # reported
        await asyncio.sleep(0.001)
        return await queue.put(name)

    return main
