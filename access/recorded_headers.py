"""Selects the request headers that are recorded in journals and passed to handlers."""

from collections.abc import Iterable


class RecordedHeaders:
    """A filter that keeps selected request headers out of journals.

    ``excluded`` holds the lowercase names from the ``ingress.headers-not-recorded`` setting.
    """

    def __init__(self, excluded: Iterable[str] = ()) -> None:
        self._excluded = frozenset(excluded)

    def select(self, fields: dict[str, str]) -> dict[str, str]:
        """Returns the request headers that may be recorded in a journal.

        The names in ``fields`` must be lowercase.
        """
        if not self._excluded.isdisjoint(fields):
            fields = {name: fields[name] for name in fields if name not in self._excluded}
        return fields
