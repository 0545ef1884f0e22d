"""Display names for invocation statuses and outcomes.

JSON and SQL use the keys of ``STATUS_WORDS``, and the command line shows the values. A test keeps
the web UI's ``lib/statuses.js`` in sync with this table.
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
"""Maps each status to its display name. Outcomes such as "failed" stand in for "completed"."""

SYNONYMS: dict[str, tuple[str, ...]] = {
    **{word: (name,) for name, word in STATUS_WORDS.items() if word != name},
    "queued": ("pending", "ready"),
    "unfinished": ("scheduled", "inboxed", "invoked", "suspended", "paused"),
}
"""Display names that filters accept as aliases for statuses."""


def resolve_synonyms(words: Iterable[str]) -> list[str]:
    """Replaces aliases with the canonical status names."""
    return [name for word in words for name in SYNONYMS.get(word, (word,))]
