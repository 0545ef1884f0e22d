"""Reads the list of tests that run on every commit, whatever they cost."""

from fnmatch import fnmatchcase
from functools import cache

from tools.repository import ROOT


def is_essential(test_id: str) -> bool:
    """Returns whether the list includes a test."""
    return any(_matches(test_id, pattern) for pattern in _read_patterns())


def has_some(module: str) -> bool:
    """Returns whether the list may include tests of a module."""
    return any(_matches(module, pattern.partition("::")[0]) for pattern in _read_patterns())


def unused_patterns(test_ids: list[str]) -> list[str]:
    """Returns the entries that match none of these tests."""
    patterns = _read_patterns()
    return [each for each in patterns if not any(_matches(name, each) for name in test_ids)]


def _matches(name: str, pattern: str) -> bool:
    return fnmatchcase(name, pattern.replace("[", "[[]"))  # brackets enclose a test's parameters


@cache
def _read_patterns() -> list[str]:
    lines = (ROOT / "tests/support/essential.txt").read_text().splitlines()
    return [pattern for line in lines if (pattern := line.partition("#")[0].strip())]
