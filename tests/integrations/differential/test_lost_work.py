"""Changes and cleanup that a replay, or the end of a handler, discards."""

import asyncio

import flask
from tests.integrations.differential.harness import agrees, reports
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


@reports("app_context")
def test_flask_context_pushed_at_import(side, request):
    context = flask.Flask("shop").app_context()
    context.push()
    request.addfinalizer(context.pop)

    @step
    def save(name: str) -> None:
        flask.g.user = name  # reported

    async def main(name):
        await save(name)

    return main


@agrees
def test_flask_context_that_cannot_be_watched(side, monkeypatch):
    monkeypatch.delattr(flask.globals, "app_ctx", raising=False)  # as before Flask 2.2
    side.resources.enter_context(flask.Flask("shop").app_context())

    async def main(name):
        return await echo(name)

    return main
