"""Reduces a failing scenario to one in which every remaining part is needed for the failure."""

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any, TypeVar

import msgspec
from tests.simulation.harness.product import scenario as s
from tests.simulation.harness.product.edits import statements
from tests.simulation.harness.product.effects.tree import Block

S = TypeVar("S", bound=s.Value)


def shrink(scenario: S, still_fails: Callable[[S], bool]) -> S:
    """Applies simplifications for as long as the scenario still fails."""
    for story in scenario.stories:  # one story is usually enough
        if still_fails(alone := msgspec.structs.replace(scenario, stories=(story,))):
            scenario = alone
            break
    previous = None
    while scenario != previous:
        previous, rejected = scenario, 0
        while candidate := next(islice(_simplify(scenario), rejected, None), None):
            if still_fails(candidate):
                scenario = candidate
            else:
                rejected += 1
    return scenario


def _simplify(value: Any) -> Iterator[Any]:
    """Yields copies of a value with one part removed, unwrapped or reset to its default."""
    if isinstance(value, tuple):
        for index in range(len(value)):
            yield value[:index] + value[index + 1 :]
        for index, item in enumerate(value):
            if isinstance(item, s.Timeout | s.Compensated | Block | statements.Block):
                yield value[:index] + item.body + value[index + 1 :]
            for simpler in _simplify(item):
                yield (*value[:index], simpler, *value[index + 1 :])
    elif isinstance(value, s.Value):
        for field in msgspec.structs.fields(value):
            current = getattr(value, field.name)
            has_default = field.default not in (msgspec.NODEFAULT, current)
            for simpler in (*[field.default] * has_default, *_simplify(current)):
                yield msgspec.structs.replace(value, **{field.name: simpler})
