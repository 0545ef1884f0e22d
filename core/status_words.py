"""The words that people see for the statuses and outcomes of invocations.

The command line reads this table, and a test keeps the web UI's ``lib/statuses.js`` equal to it.
JSON and SQL use the names on the left.
"""

from collections.abc import Iterable

STATUS_WORDS = {
    "scheduled": "scheduled",
    "pending": "pending",
    "ready": "ready",
    "running": "running",
    "backing-off": "failing",
    "suspended": "suspended",
    "paused": "paused",
    "succeeded": "succeeded",
    "failed": "failed",
    "cancelled": "cancelled",
    "killed": "killed",
}
"""A completed invocation is shown with its outcome."""

SYNONYMS: dict[str, tuple[str, ...]] = {
    **{word: (name,) for name, word in STATUS_WORDS.items() if word != name},
    "queued": ("pending", "ready"),
}
"""Displayed words that filters accept, although they aren't the name of a status."""


def resolve_synonyms(words: Iterable[str]) -> list[str]:
    """Replaces displayed words with the names of statuses, which older nodes accept too."""
    return [name for word in words for name in SYNONYMS.get(word, (word,))]
