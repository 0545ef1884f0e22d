"""Chooses the seeds of a test run: ``SIM_SEEDS``, ``SIM_FIRST_SEED``, or ``SEED`` for a single
one."""

import os
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

import pytest

# `make test` runs one in this many seeds of each simulation, and none of the costliest ones.
_SMOKE_SHARE = 32


def chosen(share: int = 1) -> range:
    """Returns this run's seeds, at least one. Expensive simulations use one in ``share``."""
    if (one := os.environ.get("SEED")) is not None:
        return range(int(one), int(one) + 1)
    first = int(os.environ.get("SIM_FIRST_SEED", "0"))
    return range(first, first + max(1, int(os.environ.get("SIM_SEEDS", "160")) // share))


def batches(seeds: range, size: int) -> list[Any]:
    """Splits seeds into test parameters of at most ``size`` seeds each.

    If there are enough seeds, the first batch is a small sample with the marker ``smoke``.
    """
    count = min(size, len(seeds) // _SMOKE_SHARE)
    rest = (seeds[start : start + size] for start in range(count, len(seeds), size))
    sample = [pytest.param(seeds[:count], marks=pytest.mark.smoke)] if count else []
    return [*sample, *map(pytest.param, rest)]


@contextmanager
def repeatable(seed: int) -> Generator[None]:
    """Adds the command that repeats the seed to any exception."""
    try:
        yield
    except BaseException as failure:
        failure.add_note(f"repeat with: SEED={seed} make sim")
        raise
