"""Changes and cleanup that a replay, or the end of a handler, discards."""

import asyncio

from tests.integrations.differential.harness import reports
from tests.integrations.differential.steps import echo, make_note

from perdure import step


@reports("rows", "eturn")
def test_step_modifies_self(side):
    class Job:
        def __init__(self):
            self.rows = []

        @step  # reported
        async def load(self) -> None:
            self.rows.append("tea")

    async def main(name):
        job = Job()
        await job.load()  # reported
        return job.rows

    return main


@reports("Await")
def test_background_task(side):
    async def notify(name):
        await asyncio.sleep(3600)  # reported

    async def main(name):
        task = asyncio.create_task(notify(name))  # reported
        await echo(name)
        return task.done()

    return main


@reports("aclosing")
def test_abandoned_generator(side):
    note = make_note(side)

    async def pages(name):  # reported
        try:
            yield name  # reported
        finally:
            await asyncio.sleep(0.01)  # reported
            await note(name, "close")

    async def main(name):
        async for page in pages(name):
            return page
        return None

    return main
