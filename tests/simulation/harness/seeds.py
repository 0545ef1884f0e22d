"""Chooses the seeds of a test run: ``SIM_SEEDS``, ``SIM_FIRST_SEED``, or ``SEED`` for a single
one."""

import os
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

import pytest

# `make test` runs one in this many seeds of each simulation, and none of the costliest ones.
_SMOKE_SHARE = 32
# `make test-all` runs as many again, but at least two: some simulations alternate between a single
# node and a cluster. `make long-simulation` runs the rest.
_FIRST_BATCH_MIN = 2


def chosen(share: int = 1) -> range:
    """Returns this run's seeds, at least one. Expensive simulations use one in ``share``."""
    if (one := os.environ.get("SEED")) is not None:
        return range(int(one), int(one) + 1)
    first = int(os.environ.get("SIM_FIRST_SEED", "0"))
    return range(first, first + max(1, int(os.environ.get("SIM_SEEDS", "160")) // share))


def batches(seeds: range, size: int) -> list[Any]:
    """Splits seeds into test parameters of at most ``size`` seeds each.

    If there are enough seeds, a small sample has the marker ``smoke``. The next batch is named so
    that ``tests/support/essential.txt`` can refer to it, and the rest have the marker ``long``.
    """
    smoke_end = min(size, len(seeds) // _SMOKE_SHARE)
    first_end = smoke_end + min(size, max(smoke_end, _FIRST_BATCH_MIN))
    rest = (seeds[start : start + size] for start in range(first_end, len(seeds), size))
    parameters = [
        pytest.param(seeds[:smoke_end], marks=pytest.mark.smoke),
        pytest.param(seeds[smoke_end:first_end], id="first-batch"),
        *(pytest.param(batch, marks=pytest.mark.long) for batch in rest),
    ]
    return [each for each in parameters if each.values[0]]


def one_by_one(seeds: range) -> list[Any]:
    """Like ``batches``, but with a parameter for each seed, and without a sample."""
    return [
        *(pytest.param(seed, id=f"first-batch-{seed}") for seed in seeds[:_FIRST_BATCH_MIN]),
        *(pytest.param(seed, marks=pytest.mark.long) for seed in seeds[_FIRST_BATCH_MIN:]),
    ]


@contextmanager
def repeatable(seed: int) -> Generator[None]:
    """Adds the command that repeats the seed to any exception."""
    try:
        yield
    except BaseException as failure:
        failure.add_note(f"repeat with: SEED={seed} make sim")
        raise
