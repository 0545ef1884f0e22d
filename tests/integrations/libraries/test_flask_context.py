"""Attempts don't share a Flask application context that was pushed at startup."""

import asyncio

import flask
import pytest
from tests.sdk.strict_runs import run

from perdure import step, step_middleware
from perdure.sdk.api.middleware import around_handlers, around_steps


@pytest.fixture
def web():
    before = [*around_handlers], [*around_steps]
    app = flask.Flask("shop")
    with app.app_context():
        yield app
    around_handlers[:], around_steps[:] = before


def swap_user(name: str) -> str | None:
    previous, flask.g.user = flask.g.get("user"), name
    return previous


@pytest.mark.parametrize("is_async", [False, True])
def test_each_step_has_its_own_context(web, is_async):
    ended = []
    web.teardown_appcontext(lambda _: ended.append(flask.g.get("user")))

    async def swap_async(name: str) -> str | None:
        return swap_user(name)

    async def work() -> list[str | None]:
        return await asyncio.gather(*map(step(swap_async if is_async else swap_user), "ab"))

    assert run(work) == [None, None]
    assert {"a", "b"} <= {*ended}


def test_handler_shares_its_values_only_with_its_steps(web):
    async def work() -> list[str | None]:
        return [swap_user("ada"), await step(swap_user)("bob"), flask.g.user]

    assert run(work) == run(work) == [None, "ada", "ada"]


def test_context_from_middleware_is_kept(web):
    @step_middleware
    def in_app_context(attempt):
        with web.app_context():
            flask.g.user = "ada"
            yield

    async def work() -> str | None:
        return await step(swap_user)("bob")

    assert run(work) == "ada"


def test_context_of_a_test_is_shared(web):
    web.testing, flask.g.user = True, "ada"

    async def work() -> str | None:
        return await step(swap_user)("bob")

    assert run(work) == "ada"
