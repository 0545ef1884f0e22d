"""Checks that the harness notices each kind of difference."""

import asyncio

import pytest
from tests.integrations.differential.harness import agrees, reports

from perdure import awakeable, step
from perdure.embed.testing.errors import Stuck


@pytest.mark.parametrize("channel", ["effect", "request"])
def test_work_that_a_replay_repeats_is_a_silent_difference(channel):
    @agrees
    def entry(side):
        async def main(name):
            getattr(side, channel)(name)
            await step(str.upper)(name)

        return main

    verdicts = {}
    with pytest.raises(AssertionError):
        entry(verdicts.__setitem__)
    assert verdicts == {"differential": "silent"}


def test_results_are_compared():
    entry = agrees(lambda side: lambda _: side.is_durable)
    verdicts = {}
    with pytest.raises(AssertionError):
        entry(verdicts.__setitem__)
    assert verdicts == {"differential": "silent"}


def test_final_error_cannot_be_ignored():
    @agrees(ignoring=["waiting"])
    def entry(side):
        async def main(name):
            if side.is_durable:
                await awakeable(str)

        return main

    verdicts = {}
    with pytest.raises(Stuck, match="waiting"):
        entry(verdicts.__setitem__)
    assert verdicts == {"differential": "message"}


def test_calls_are_concurrent():
    @agrees
    def entry(side):
        barrier = asyncio.Barrier(2)

        @step
        async def meet() -> None:
            await barrier.wait()

        async def main(name):
            await meet()

        return main

    verdicts = {}
    entry(verdicts.__setitem__)
    assert verdicts == {"differential": "agrees"}


def test_message_needs_the_marked_line_and_the_fix():
    def entry(side, is_marked):
        async def main(name):
            if is_marked:
                raise ValueError("use a step")  # reported
            raise ValueError("use a step")

        return main

    reports("use a step")(entry)({}.__setitem__, is_marked=True)
    for phrase, is_marked in [("use a step", False), ("use a pool", True)]:
        with pytest.raises(AssertionError, match="no message has"):
            reports(phrase)(entry)({}.__setitem__, is_marked=is_marked)
