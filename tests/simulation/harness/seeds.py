"""Chooses the seeds of a test run: ``SIM_SEEDS``, ``SIM_FIRST_SEED``, or ``SEED`` for a single
one."""

import os
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

import pytest

# `make test` runs one in this many seeds of each simulation, and none of the costliest ones.
_SMOKE_SHARE = 32
# Every run of CI includes one in this many, and `make test-slow` runs the rest.
_CI_SHARE = 5
# Some simulations alternate between a single node and a cluster.
_CI_SEEDS_MIN = 2


def chosen(share: int = 1) -> range:
    """Returns this run's seeds, at least one. Expensive simulations use one in ``share``."""
    if (one := os.environ.get("SEED")) is not None:
        return range(int(one), int(one) + 1)
    first = int(os.environ.get("SIM_FIRST_SEED", "0"))
    return range(first, first + max(1, int(os.environ.get("SIM_SEEDS", "160")) // share))


def batches(seeds: range, size: int) -> list[Any]:
    """Splits seeds into test parameters of at most ``size`` seeds each.

    If there are enough seeds, the first batch is a small sample with the marker ``smoke``. The
    batches that the default CI run leaves out have the marker ``long``.
    """
    smoke_end = min(size, len(seeds) // _SMOKE_SHARE)
    ci_end = _count_for_ci(seeds)
    parts = (
        (seeds[:smoke_end], [pytest.mark.smoke]),
        (seeds[smoke_end:ci_end], []),
        (seeds[ci_end:], [pytest.mark.long]),
    )
    return [
        pytest.param(part[start : start + size], marks=marks)
        for part, marks in parts
        for start in range(0, len(part), size)
    ]


def one_by_one(seeds: range) -> list[Any]:
    """Returns a test parameter for each seed, with the same ``long`` markers as ``batches``."""
    ci_end = _count_for_ci(seeds)
    rest = (pytest.param(seed, marks=pytest.mark.long) for seed in seeds[ci_end:])
    return [*seeds[:ci_end], *rest]


@contextmanager
def repeatable(seed: int) -> Generator[None]:
    """Adds the command that repeats the seed to any exception."""
    try:
        yield
    except BaseException as failure:
        failure.add_note(f"repeat with: SEED={seed} make sim")
        raise


def _count_for_ci(seeds: range) -> int:
    return max(_CI_SEEDS_MIN, len(seeds) // _CI_SHARE)
