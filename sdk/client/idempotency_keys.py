"""Predicts which idempotency key the server reads from a request, since the ID depends on it."""

from collections.abc import Mapping


def find_key(headers: Mapping[str, str]) -> str | None:
    """Returns a request's idempotency key. If the header is repeated, the first one counts."""
    keys = (text for name, text in headers.items() if name.lower() == "idempotency-key")
    return next(map(trim_key, keys), None)


def trim_key(key: str) -> str:
    """Removes the spaces and tabs around a key, as HTTP does for every header (RFC 9110, 5.5)."""
    return key.strip(" \t")
