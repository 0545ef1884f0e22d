"""Passes the server's hash seed to worker processes.

The seed determines the iteration order of sets of strings, and is fixed when an interpreter starts.
It is a secret, so each process removes it from its environment, where error reports and
subprocesses could see it. A ``PYTHONHASHSEED`` that the user has set is left alone.
"""

import os
from typing import NewType

HashSeed = NewType("HashSeed", int)

VARIABLE = "PYTHONHASHSEED"
HASH_SEED_MAX = 2**32 - 1  # Python's limit; the minimum is 1, because 0 disables randomization

_SUPPLIED = "_PERDURE_HASH_SEED_SUPPLIED"
_supplied: HashSeed | None = None


def is_set_by_user() -> bool:
    """Returns whether the user has set ``PYTHONHASHSEED``, which overrides the server's seed."""
    return bool(os.environ.get(VARIABLE))


def to_environment(seed: HashSeed | None) -> dict[str, str]:
    """Returns the environment variables that make a child interpreter use the given hash seed."""
    return {} if seed is None else {VARIABLE: str(seed), _SUPPLIED: "1"}


def take_from_environment() -> None:
    """Removes a seed passed by the parent process from this process's environment.

    The seed remains available through ``supplied()``.
    """
    global _supplied
    if os.environ.pop(_SUPPLIED, "") and (text := os.environ.pop(VARIABLE, "")).isdecimal():
        _supplied = HashSeed(int(text))


def supplied() -> HashSeed | None:
    """Returns the seed that the parent process has supplied, if any."""
    return _supplied
