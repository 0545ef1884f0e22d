"""Keeps secrets out of logs, responses and error messages."""

import re
from typing import Generic, TypeVar

T = TypeVar("T", str, bytes)

MASK = "***"
# Matches the credentials in a URL. A password may contain "@" or an apostrophe.
_CREDENTIALS = re.compile(r'(?<=//)[^/\s"]*@')


class Secret(Generic[T]):
    """Wraps a password, key or header value, which is accessible only through ``reveal``.

    It prints as ``***``, and JSON encoders reject it, so it can't accidentally leak into a response
    or the cluster's metadata.
    """

    __slots__ = ("_value",)

    def __init__(self, value: T) -> None:
        self._value: T = value

    def reveal(self) -> T:
        return self._value

    def __repr__(self) -> str:
        return MASK

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Secret) and self._value == other._value

    def __hash__(self) -> int:
        return hash(self._value)


def mask_credentials(text: str) -> str:
    """Masks the user names and passwords of any URLs in the text."""
    return _CREDENTIALS.sub(f"{MASK}@", text)
