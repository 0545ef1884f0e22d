"""Reduces a world to the facts that perdure and plain asyncio must agree on."""

import re
from collections import Counter
from collections.abc import Callable, Mapping
from math import inf
from typing import Any, NamedTuple

from tests.simulation.harness.product.effects.world import World
from tests.simulation.harness.product.oracle.plain import Outcome

from perdure import TerminalError

_NODE_EVENTS = ("began", "ended", "raised", "undoing")
_PLACE = re.compile(r"\d+(\.\d+(x\d+)?)+")


class Fact(NamedTuple):
    """When something happened, and with what result."""

    at: float
    detail: object = None

    def __str__(self) -> str:
        return "never" if self.at == inf else f"{self.detail or ''} at {self.at:.3f}".lstrip()


Trace = dict[tuple[str, str], Fact]
"""Facts by place and event."""


def make_trace(world: World, outcomes: Mapping[str, tuple[float, Outcome]], root: str) -> Trace:
    """Returns the facts of the story that starts at ``root``."""
    names = {work.key: f"{work.action} {work.place}" for work in world.work}

    def describe(value: Any) -> object:
        """Replaces idempotency keys and the wording of errors, which only perdure has."""
        if isinstance(value, list):
            return [*map(describe, value)]
        if isinstance(value, dict):
            return {place: describe(each) for place, each in value.items()}
        if isinstance(value, TerminalError):
            origin = _PLACE.search(str(value).partition(" [")[0])  # without a saga's report
            return f"failed in {origin[0]}" if origin else type(value).__name__
        return names.get(value, value)

    trace: Trace = {}
    attempts = Counter[tuple[str, str]]()
    for work in world.work:
        attempts[work.place, work.action] += 1
        attempt = f"{work.action} #{attempts[work.place, work.action]}"
        trace[work.place, f"{attempt} began"] = Fact(work.began)
        trace[work.place, f"{attempt} ended"] = Fact(work.ended, work.outcome)
    for effect in world.effects.values():
        trace[effect.work.place, f"{effect.work.action} took effect"] = Fact(effect.at)
    for run in world.runs.values():
        for at, event, place, detail in run.notes.values():
            if event in _NODE_EVENTS:
                trace[place, event] = Fact(at, describe(detail))
    for place, (at, outcome) in outcomes.items():
        trace[place, "completed"] = Fact(at, describe(outcome))
    return {key: fact for key, fact in trace.items() if key[0].partition(".")[0] == root}


def find_difference(expected: Trace, actual: Trace, slack: Callable[[float], float]) -> str:
    """Describes the earliest difference, if any. ``slack`` gives the tolerance at each time."""
    differences = []
    for place, event in expected.keys() | actual.keys():
        plain, durable = (each.get((place, event), Fact(inf)) for each in (expected, actual))
        if plain.detail != durable.detail or abs(durable.at - plain.at) > slack(plain.at):
            text = f"{place} {event}: {plain} in asyncio, but {durable} in perdure"
            differences.append((min(plain.at, durable.at), text))
    return min(differences)[1] if differences else ""
