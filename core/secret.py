"""Keeps secrets out of logs, responses and error messages."""

import re
from typing import Generic, TypeVar

T = TypeVar("T", str, bytes)

MASK = "***"
UNESCAPED_PASSWORD = "special characters in a user name or password must be percent-encoded"
# These patterns are compiled on first use, which saves time at startup.
_CREDENTIALS = r"""(?x)
      (?<=//) [^/?#"]* @                              # A password may contain "@" or "'".
    | (?<=//) [^/?#"\[:]* : (?!\d*[/?#,'"]) .*? @     # No port follows, so this is a password too.
    | (?: ^ | (?<=^['"]) | (?<=:/) ) [\w.%-]+ : [^/]+ @  # The "//" is missing.
"""
# A scheme, if there is one, and then anything with a colon up to the last "@".
_POSSIBLE_CREDENTIALS = r"(?is)([^:@]*://|https?:?/+)?+([^:]*:.*)@"
_ORIGIN = r"[^?#]*?//[^/?#]*"
# Without a slash before it, only "?name=" is taken for a query.
_BEFORE_QUERY = r"[^?#/]*/[^?#]*[?#]|[^?]*\?(?=[^=]+=)"
# What may follow a URL in a message, or in the representation of a list.
_PUNCTUATION = "'\")]},?"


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


def redact_urls(text: str, *, shows_path: bool = False) -> str:
    """Hides the credentials, query and fragment of each URL in the text, even if it is malformed.

    The path is hidden too unless ``shows_path`` is true, because a webhook's path is often its
    secret. A handler's URL, ``service://…``, contains no secret and is returned unchanged.
    """
    if text.startswith("service://"):
        return text
    return re.sub(r"\S+", lambda word: _redact_word(word[0], shows_path=shows_path), text)


def may_have_password(url: str) -> bool:
    """Returns whether a URL, which may be malformed, has a colon and an "@" after its scheme."""
    return re.match(_POSSIBLE_CREDENTIALS, url) is not None


def redact_refused(url: str) -> str:
    """Hides the credentials and query of a rejected URL, so that an error can quote it.

    A password that wasn't percent-encoded may contain any character, including spaces. Everything
    that could be part of it is hidden, up to the last "@".
    """
    if match := re.match(_POSSIBLE_CREDENTIALS, url):
        rest = url[match.end() :]
        if "?" in match[2]:  # The "@" may have been in a query, whose other values are secret too.
            rest = rest.partition("&")[0]
        url = f"{match[1] or ''}{MASK}@{rest}"
    return redact_urls(url, shows_path=True)


def _redact_word(word: str, *, shows_path: bool) -> str:
    word = re.sub(_CREDENTIALS, f"{MASK}@", word)
    if not shows_path and (origin := re.match(_ORIGIN, word)):
        return f"{origin[0]}/…"
    if start := re.match(_BEFORE_QUERY, word):
        query = word[start.end() :]
        if secret := query.rstrip(_PUNCTUATION):
            return f"{start[0]}{MASK}{query.removeprefix(secret)}"
    return word
