"""Using a Flask application context that all invocations inherit is reported."""

import flask
import pytest
from tests.sdk.strict_runs import run

from perdure import step, step_middleware
from perdure.sdk.api.middleware import around_steps


@step
def read_name() -> str:
    return flask.current_app.name


async def work() -> str:
    return await read_name()


@pytest.mark.parametrize("is_testing", [False, True])
def test_inherited_context_is_reported_unless_flask_is_testing(is_testing, caplog):
    web = flask.Flask("shop")
    web.testing = is_testing
    with web.app_context():
        assert run(work) == "shop"
    assert ("in read_name uses a Flask application context" in caplog.text) is not is_testing


def test_context_from_middleware_is_not_reported(request, caplog):
    web = flask.Flask("shop")

    @step_middleware
    def in_app_context(attempt):
        with web.app_context():
            yield

    request.addfinalizer(lambda: around_steps.remove(in_app_context))
    with web.app_context():
        assert run(work) == "shop"
    assert caplog.messages == []
