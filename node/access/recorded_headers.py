"""Selects the request headers that are recorded in journals and passed to handlers."""

from collections.abc import Iterable

_WITH_CREDENTIALS = frozenset({"authorization", "cookie", "proxy-authorization"})


class RecordedHeaders:
    """Keeps the request headers listed in ``ingress.headers-not-recorded`` out of journals.

    The names in ``excluded`` must be lowercase.
    """

    def __init__(self, excluded: Iterable[str] = ()) -> None:
        self._excluded = frozenset(excluded)
        # The names of the credential headers that have been recorded since startup.
        self.credentials: set[str] = set()

    def select(self, fields: dict[str, str]) -> dict[str, str]:
        """Returns ``fields`` without the excluded headers. Header names must be lowercase.

        The names of any remaining credential headers are added to ``self.credentials``.
        """
        if not self._excluded.isdisjoint(fields):
            fields = {name: fields[name] for name in fields if name not in self._excluded}
        if not _WITH_CREDENTIALS.isdisjoint(fields):
            self.credentials |= _WITH_CREDENTIALS & fields.keys()
        return fields
