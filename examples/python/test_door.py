"""Tests for door.py."""

import pytest
from door import Door, ring

from perdure import TerminalError
from perdure.testing import Durable


def test_only_listed_moves_are_possible(durable: Durable) -> None:
    door = Door("front")
    for move, position in [("open", "open"), ("close", "closed"), ("lock", "locked")]:
        assert durable.start(door.do, move).result == position
    with pytest.raises(TerminalError, match="open is impossible: the door is locked"):
        _ = durable.start(door.do, "open").result
    assert durable.start(door.look).result == "locked"


def test_alarm_rings_for_a_door_that_stays_open(durable: Durable) -> None:
    rings, door = durable.stub(ring), Door("front")
    durable.start(door.do, "open")
    durable.advance(seconds=50)
    durable.start(door.do, "close")
    durable.start(door.do, "open")
    durable.advance(seconds=50)
    assert not rings.calls
    durable.advance(seconds=20)
    assert rings.calls == [("front",)]
