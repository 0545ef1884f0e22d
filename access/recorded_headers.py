"""Selects the request headers that are recorded in journals and passed to handlers."""

from collections.abc import Iterable

_WITH_CREDENTIALS = frozenset({"authorization", "cookie", "proxy-authorization"})


class RecordedHeaders:
    """A filter that keeps selected request headers out of journals.

    ``excluded`` holds the lowercase names from the ``ingress.headers-not-recorded`` setting.
    """

    def __init__(self, excluded: Iterable[str] = ()) -> None:
        self._excluded = frozenset(excluded)
        # The names of the credential headers that have been recorded since startup.
        self.credentials: set[str] = set()

    def select(self, fields: dict[str, str]) -> dict[str, str]:
        """Returns the request headers that may be recorded in a journal.

        The names in ``fields`` must be lowercase. If a credential header such as ``cookie`` passes
        the filter, its name is added to ``self.credentials``.
        """
        if not self._excluded.isdisjoint(fields):
            fields = {name: fields[name] for name in fields if name not in self._excluded}
        if not _WITH_CREDENTIALS.isdisjoint(fields):
            self.credentials |= _WITH_CREDENTIALS & fields.keys()
        return fields
