"""Tests for rate_limit.py."""

from datetime import timedelta
from itertools import pairwise

from rate_limit import PER_SECOND, Limit, ask_map, locate

from perdure.testing import Durable


def test_turns_keep_their_distance(durable: Durable) -> None:
    limit = Limit("maps")
    turns = [durable.start(limit.take_turn).result for _ in range(2 * PER_SECOND)]
    assert all(later - turn >= timedelta(seconds=1 / PER_SECOND) for turn, later in pairwise(turns))


def test_callers_take_turns(durable: Durable) -> None:
    durable.stub(ask_map, (52.5, 13.4))
    run = durable.run(locate, "1 Main Street")
    assert run.result == (52.5, 13.4)
    assert run.journal[0] == "call Limit/maps/take_turn"
