"""A child's step keeps its idempotency key if its command is lost, even across a deploy."""

import pytest
from tests.sdk.runtime.raw_attempts import INPUT, TICK, as_entries, attempt

from perdure import changed, now, signal, step
from perdure.sdk.protocol import commands


def make_handler(name="charge", guard=lambda: None):
    async def main(running):
        running.runs_steps = False
        guard()
        now()
        await signal("tick", int)
        await step(name=name)(lambda: None)()

    return main


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({}, {"name": "pay"}),
        ({}, {"guard": lambda: changed("fees")}),
        ({"guard": lambda: changed("fees", retired=True)}, {}),
    ],
    ids=["renamed step", "added guard", "removed guard"],
)
def test_deploy_keeps_the_key_of_a_lost_command(before, after):
    sent, _ = attempt(make_handler(**before), [INPUT, TICK], derived_at_ms=1)
    *stored, lost = as_entries(sent)
    sent, _ = attempt(make_handler(**after), [INPUT, *stored, TICK], derived_at_ms=1)
    first, second = (commands.Command(*each) for each in (lost, *as_entries(sent)))
    assert commands.read_completion(first) == commands.read_completion(second)
    assert commands.read_digest(first) == commands.read_digest(second) != b""
