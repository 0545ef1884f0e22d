"""Validates and normalizes workers' host names, and encodes them for the host header."""

from collections.abc import Mapping
from urllib.parse import quote, unquote

HOST_HEADER = "x-perdure-host"
HOST_PATH_PREFIX = "/restate/on-host"
"""An optional path prefix that makes older servers reject a call rather than ignore its host."""
HOSTS_NEED_UPGRADE = "calls to a named host need perdure 0.7.0 or later on every node"

_HOST_CHARACTERS_MAX = 255  # as in DNS


def normalize_host(name: str) -> str:
    """Returns the form in which host names are compared. As in DNS, case doesn't matter."""
    return name.strip().rstrip(".").lower()


def check_host(name: object) -> str:
    """Returns a normalized host name.

    Raises:
        TypeError, ValueError: The name is invalid.
    """
    if not isinstance(name, str):
        raise TypeError(f"a host name must be a string, not {type(name).__name__}")
    host = normalize_host(name)
    if not 0 < len(host) <= _HOST_CHARACTERS_MAX or not host.isprintable() or {*host} & {*",*"}:
        raise ValueError(
            f"{name[:40]!r} is not a valid host name: use the name of exactly one host, with 1 to "
            f"{_HOST_CHARACTERS_MAX} printable characters"
        )
    return host


def format_host(name: str) -> str:
    """Returns the header value for a host name. Raises the same errors as ``check_host``."""
    return quote(check_host(name), safe="")


def host_parts(headers: Mapping[str, str]) -> tuple[str, ...]:
    """Returns the name and normalized value of the host header, or ``()`` if it is missing.

    They are added to a call's coalescing group or unique key, so that calls for different hosts
    don't share an invocation.
    """
    text = headers.get(HOST_HEADER)
    return () if text is None else (HOST_HEADER, normalize_host(unquote(text)))
