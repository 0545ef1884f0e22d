"""The request headers that carry credentials, and how an input says that it lacks them."""

from collections.abc import Container, Iterable

CREDENTIAL_HEADERS = frozenset({"authorization", "cookie", "proxy-authorization"})
WITHHELD_HEADER = "x-perdure-withheld"
"""Lists the credential headers that a call had, but that weren't recorded.

It is an ordinary header, so a handler that forwards all of its headers passes it on.
"""


def read_withheld(value: str) -> frozenset[str]:
    """Parses the value of ``WITHHELD_HEADER``, which any caller can send."""
    return CREDENTIAL_HEADERS.intersection(name.strip() for name in value.split(","))


def withhold(headers: Iterable[tuple[str, str]], names: Container[str]) -> list[tuple[str, str]]:
    """Replaces the headers with the given lowercase names by a list of those that were present."""
    kept, withheld = [], set[str]()
    for name, value in headers:
        if name.lower() in names:
            withheld.add(name.lower())
        elif name == WITHHELD_HEADER:
            withheld |= read_withheld(value)
        else:
            kept.append((name, value))
    return [*kept, (WITHHELD_HEADER, ", ".join(sorted(withheld)))] if withheld else kept
