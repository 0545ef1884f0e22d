"""Defines how each type of setting is parsed, validated and displayed.

A type's ``parse`` function accepts a TOML value, or a string from an environment variable or flag.
Invalid input raises a ``ValueError`` that describes what is allowed. The ``resolution`` module adds
the setting's key and source to the message.
"""

import re
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from enum import Enum
from ipaddress import IPv6Address
from pathlib import Path
from typing import Final, Generic, Literal, TypeVar, cast
from urllib.parse import urlsplit

import msgspec

from perdure.core import durations, timestamps
from perdure.core.http_urls import check_host, check_http_url
from perdure.core.secret import Secret
from perdure.node.config import values
from perdure.node.config.values import Address

T = TypeVar("T")
E = TypeVar("E", bound=Enum)

_UNBOUNDED_MS = durations.DURATION_MS_MAX
_TIME_SYNTAX = "a time with a UTC offset, such as '2026-01-31T12:00:00Z'"

Json = str | int | float | bool | None | dict[str, str]

Auto = Literal["auto"]
AUTO: Final = "auto"


class Kind(msgspec.Struct, Generic[T], frozen=True):
    """A setting's value type, such as a duration, with functions to parse and format values."""

    name: str
    # Completes the error message "expected …".
    syntax: str
    parse: Callable[[object], T]
    show: Callable[[T], str]
    json: Callable[[T], Json]
    # A description of the bounds, unless ``syntax`` already includes them.
    range: str = ""


def duration(lower_ms: int = 0, upper_ms: int = _UNBOUNDED_MS) -> Kind[int]:
    """Returns a setting type that parses durations such as ``5m`` into milliseconds."""

    def parse(raw: object) -> int:
        return _within(
            durations.parse_duration(_text(raw)), lower_ms, upper_ms, durations.format_duration
        )

    show = durations.format_duration
    bounds = _range(lower_ms or None, upper_ms if upper_ms < _UNBOUNDED_MS else None, show)
    return Kind("duration", durations.SYNTAX, parse, show, _identity, bounds)


def size(lower: int, upper: int) -> Kind[int]:
    """Returns a setting type that parses sizes such as ``4MiB`` into a number of bytes."""

    def parse(raw: object) -> int:
        parsed = raw if _is_integer(raw) else values.parse_size(_text(raw))
        assert isinstance(parsed, int)
        return _within(parsed, lower, upper, values.format_size)

    show = values.format_size
    return Kind("size", values.SIZE_SYNTAX, parse, show, _identity, _range(lower, upper, show))


def count(lower: int, upper: int) -> Kind[int]:
    """Returns a setting type for integers from ``lower`` to ``upper``, inclusive."""
    syntax = f"a whole number from {lower} to {upper}"

    def parse(raw: object) -> int:
        if isinstance(raw, str) and re.fullmatch(r"[0-9]{1,19}", raw.strip(), re.ASCII):
            raw = int(raw)
        if not isinstance(raw, int) or isinstance(raw, bool) or not lower <= raw <= upper:
            raise ValueError(f"expected {syntax}")
        return raw

    return Kind("count", syntax, parse, str, _identity)


def factor(lower: float, upper: float) -> Kind[float]:
    """Returns a setting type for floats from ``lower`` to ``upper``, inclusive."""
    syntax = f"a number from {lower:g} to {upper:g}"

    def parse(raw: object) -> float:
        if isinstance(raw, str) and re.fullmatch(r"[0-9]{1,9}(\.[0-9]{1,9})?", raw.strip()):
            raw = float(raw)
        if isinstance(raw, bool) or not isinstance(raw, int | float) or not lower <= raw <= upper:
            raise ValueError(f"expected {syntax}")
        return float(raw)

    return Kind("factor", syntax, parse, str, _identity)


def choice(options: type[E]) -> Kind[E]:
    """Returns a type that accepts an enum's values, ignoring case."""
    words = {str(option.value).lower(): option for option in options}
    syntax = f"one of {', '.join(words)}"

    def parse(raw: object) -> E:
        option = words.get(_text(raw).strip().lower())
        if option is None:
            raise ValueError(f"expected {syntax}")
        return option

    def show(option: E) -> str:
        return str(option.value).lower()

    return Kind("choice", syntax, parse, show, show)


def optional(kind: Kind[T], word: str) -> Kind[T | None]:
    """Extends a setting type with a keyword that means None.

    Typical keywords are ``auto`` and ``unlimited``. Deployment tools often pass an empty string for
    an unset variable. An empty string therefore also means None, unless it is a valid value for
    ``kind``.
    """
    syntax = f"{kind.syntax}; or {word!r}"

    def parse(raw: object) -> T | None:
        if isinstance(raw, str) and raw.strip().lower() == word:
            return None
        try:
            return kind.parse(raw)
        except ValueError as error:
            if isinstance(raw, str) and not raw.strip():
                return None
            raise ValueError(f"{error}; or {word!r}") from None

    return Kind(
        kind.name,
        syntax,
        parse,
        lambda value: word if value is None else kind.show(value),
        lambda value: None if value is None else kind.json(value),
        kind.range,
    )


def automatic(kind: Kind[T], usual: T) -> Kind[T | Auto]:
    """Adds the keyword ``auto`` to an ``optional`` type, whose None means something else.

    In JSON, ``auto`` appears as its ``usual`` value, so that programs always get the same type.
    """

    def parse(raw: object) -> T | Auto:
        if isinstance(raw, str) and raw.strip().lower() == AUTO:
            return AUTO
        try:
            return kind.parse(raw)
        except ValueError as error:
            raise ValueError(f"{error} or {AUTO!r}") from None

    return Kind(
        kind.name,
        f"{kind.syntax} or {AUTO!r}",
        parse,
        lambda value: AUTO if value == AUTO else kind.show(value),
        lambda value: kind.json(usual if value == AUTO else value),
        kind.range,
    )


def _boolean(raw: object) -> bool:
    words = {"true": True, "false": False}
    value = words.get(raw.strip().lower()) if isinstance(raw, str) else raw
    if not isinstance(value, bool):
        raise ValueError("expected true or false")
    return value


def _name(raw: object) -> str:
    text = _text(raw)
    if not _NAME.fullmatch(text):
        raise ValueError(f"expected {_NAME_SYNTAX}")
    return text


def _line(raw: object) -> str:
    text = _text(raw)
    if not _LINE.fullmatch(text):
        raise ValueError(f"expected {_TEXT_SYNTAX}")
    return text


def _path(raw: object) -> Path:
    text = _text(raw)
    if not text.strip() or "\0" in text:
        raise ValueError("expected a path")
    return Path(text).expanduser()


def is_header_name(text: str) -> bool:
    """Returns whether ``text`` is a valid HTTP header name."""
    return _HEADER_NAME.fullmatch(text) is not None


def _headers(raw: object) -> tuple[tuple[str, Secret[str]], ...]:
    headers: dict[str, Secret[str]] = {}
    for name, value in _pairs(raw, _HEADERS_SYNTAX):
        if not isinstance(name, str) or not _HEADER_NAME.fullmatch(name):
            raise ValueError(f"{name!r} is not a header name: expected {_HEADERS_SYNTAX}")
        if not isinstance(value, str) or not _HEADER_VALUE.fullmatch(value):
            raise ValueError(f"the value of {name!r} is not a header value: expected text")
        headers[name.lower()] = Secret(value)
    return tuple(headers.items())


def _host(raw: object) -> str:
    """Parses a host that has no port. Brackets around an IPv6 address are optional."""
    text = _text(raw).strip()
    with suppress(ValueError):
        text = f"[{IPv6Address(text)}]"
    return values.parse_host(text)


def _reachable_address(raw: object, syntax: str) -> str:
    address = values.parse_address(_text(raw))
    if address.port == 0 or address.reachable_host != address.host:
        raise ValueError(
            f"{raw} is not an address that other nodes can connect to: expected {syntax}"
        )
    check_host(address.host)
    return str(address)


def _members(raw: object) -> tuple[tuple[str, str], ...]:
    members: dict[str, str] = {}
    for name, value in _pairs(raw if raw != "none" else "", _MEMBERS_SYNTAX):
        members[_name(name)] = _reachable_address(value, _MEMBERS_SYNTAX)
    if len(members) % 2 == 0 and members:
        raise ValueError(
            f"expected an odd number of members: a cluster of {len(members)} tolerates no more "
            f"failures than a cluster of {len(members) - 1}"
        )
    return tuple(members.items())


def _endpoints(raw: object) -> tuple[str, ...]:
    parts = _list(raw, _ENDPOINTS_SYNTAX)
    return tuple(_reachable_address(part, _ENDPOINTS_SYNTAX) for part in parts)


def _origins(raw: object) -> tuple[str, ...]:
    origins = [text.removesuffix("/") for text in _list(raw, _ORIGINS_SYNTAX)]
    for text in origins:
        parts = urlsplit(check_http_url(text))
        if parts.path or parts.query or parts.fragment or "@" in parts.netloc:
            raise ValueError(f"{text!r} must consist of only a scheme, host and port")
    return tuple(text.lower() for text in origins)


def _certificate_names(raw: object) -> tuple[str, ...]:
    names = _list(raw, _CERTIFICATE_NAMES_SYNTAX)
    if not all(map(_CERTIFICATE_NAME.fullmatch, names)):
        raise ValueError(f"expected {_CERTIFICATE_NAMES_SYNTAX}")
    return tuple(names)


def _zones(raw: object) -> tuple[str, ...]:
    zones = tuple(map(_name, _list(raw, _ZONES_SYNTAX)))
    if len(set(zones)) < len(zones):
        raise ValueError("expected each zone only once")
    return zones


def _header_names(raw: object) -> tuple[str, ...]:
    names = _list(raw, _HEADER_NAMES_SYNTAX)
    for name in names:
        if not _HEADER_NAME.fullmatch(name):
            raise ValueError(f"{name!r} is not a header name: expected {_HEADER_NAMES_SYNTAX}")
    return tuple(dict.fromkeys(name.lower() for name in names))


def _links(raw: object) -> tuple[tuple[str, str], ...]:
    links: dict[str, str] = {}
    for name, url in _pairs(raw if raw != "none" else "", _LINKS_SYNTAX):
        if not isinstance(url, str) or not url.startswith(("http://", "https://")):
            raise ValueError(f"the link {name!r} has no URL: expected {_LINKS_SYNTAX}")
        links[_line(name)] = url
    return tuple(links.items())


def _list(raw: object, syntax: str) -> list[str]:
    """Parses a TOML array or a comma-separated string, dropping empty items.

    The value ``none`` means an empty list.
    """
    parts = raw.split(",") if isinstance(raw, str) else raw
    if parts == ["none"]:
        return []
    if not isinstance(parts, list):
        raise ValueError(f"expected {syntax}")
    return [text for part in cast(list[object], parts) if (text := _text(part).strip())]


def _pairs(raw: object, syntax: str) -> list[tuple[object, object]]:
    if isinstance(raw, dict):
        return list(cast(dict[object, object], raw).items())
    if not isinstance(raw, str):
        raise ValueError(f"expected {syntax}")
    pairs: list[tuple[object, object]] = []
    for part in filter(None, (part.strip() for part in raw.split(","))):
        name, equals, value = part.partition("=")
        if not equals:
            raise ValueError(f"expected {syntax}")
        pairs.append((name.strip(), value.strip()))
    return pairs


_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}", re.ASCII)
_NAME_SYNTAX = "1 to 63 letters, digits, '.', '_' or '-', starting with a letter or digit"
_LINE = re.compile(r"[!-~](?:[ -~]{0,1222}[!-~])?", re.ASCII)
_TEXT_SYNTAX = "a line of printable ASCII text"
_HEADER_NAME = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]{1,255}", re.ASCII)
_HEADER_VALUE = re.compile(r"(?:[!-~](?:[ -~\t]*[!-~])?)?", re.ASCII)
_REACHABLE_ADDRESS_SYNTAX = "'host:port', as other nodes reach it"
_MEMBERS_SYNTAX = "a table of node names and addresses; as a variable, 'name=host:port, …'"
_ENDPOINTS_SYNTAX = "a list of addresses; as a variable, 'host:port, host:port'"
_ORIGINS_SYNTAX = "a list of origins; as a variable, 'https://one.example, http://two.local:8000'"
_CERTIFICATE_NAME = re.compile(r"(\*\.)?[A-Za-z0-9][A-Za-z0-9.:_-]{0,252}", re.ASCII)
_CERTIFICATE_NAMES_SYNTAX = "a list of names; as a variable, 'ash.example, *.nodes.example'"
_ZONES_SYNTAX = "a list of zones; as a variable, 'eu-west-1a, eu-west-1b'"
_HEADER_NAMES_SYNTAX = "a list of header names; as a variable, 'cookie, x-session'"
_LINKS_SYNTAX = "a table of names and URLs; as a variable, 'Logs=https://logs.example/{invocation}'"
_HEADERS_SYNTAX = "a table of names and values; as a variable, 'name=value, name=value'"


def _parse_time(raw: object) -> int:
    with suppress(ValueError):
        # TOML has its own type for unquoted times.
        text = raw.isoformat() if isinstance(raw, datetime) else _text(raw)
        if (time_ms := timestamps.parse_time(text.strip())) >= 0:
            return time_ms
    raise ValueError(f"expected {_TIME_SYNTAX}")


def _text(raw: object) -> str:
    if not isinstance(raw, str):
        raise ValueError("expected a quoted string")
    return raw


def _is_integer(raw: object) -> bool:
    return isinstance(raw, int) and not isinstance(raw, bool)


def _within(value: int, lower: int, upper: int, show: Callable[[int], str]) -> int:
    if not lower <= value <= upper:
        raise ValueError(f"expected {show(lower)} to {show(upper)}")
    return value


def _range(lower: int | None, upper: int | None, show: Callable[[int], str]) -> str:
    parts = [f"from {show(lower)}"] if lower is not None else []
    if upper is not None:
        parts.append(f"to {show(upper)}")
    return " ".join(parts)


def _identity(value: T) -> T:
    return value


def _show_boolean(value: bool) -> str:
    return "true" if value else "false"


def _show_headers(pairs: tuple[tuple[str, Secret[str]], ...]) -> str:
    return ", ".join(f"{name}={value}" for name, value in pairs) or "none"


def _show_members(pairs: tuple[tuple[str, str], ...]) -> str:
    return ", ".join(f"{name}={address}" for name, address in pairs) or "none"


def _show_list(texts: tuple[str, ...]) -> str:
    return ", ".join(texts) or "none"


def _table(pairs: tuple[tuple[str, str], ...]) -> Json:
    return dict(pairs)


def _mask_headers(pairs: tuple[tuple[str, Secret[str]], ...]) -> Json:
    return {name: str(value) for name, value in pairs}


BOOLEAN: Kind[bool] = Kind("boolean", "true or false", _boolean, _show_boolean, _identity)
NAME: Kind[str] = Kind("name", _NAME_SYNTAX, _name, str, _identity)
TIME = Kind("time", _TIME_SYNTAX, _parse_time, timestamps.format_time, timestamps.format_time)
TEXT: Kind[str] = Kind("text", _TEXT_SYNTAX, _line, str, _identity)
PATH: Kind[Path] = Kind("path", "a path", _path, str, str)
ADDRESS: Kind[Address] = Kind(
    "address", values.ADDRESS_SYNTAX, lambda raw: values.parse_address(_text(raw)), str, str
)
REACHABLE_ADDRESS: Kind[str] = Kind(
    "reachable address",
    _REACHABLE_ADDRESS_SYNTAX,
    lambda raw: _reachable_address(raw, _REACHABLE_ADDRESS_SYNTAX),
    str,
    _identity,
)
HOST: Kind[str] = Kind(
    "host",
    "a host name or an IP address; '*' for all interfaces",
    _host,
    lambda host: host or "*",
    lambda host: host or "*",
)
URL: Kind[str] = Kind(
    "URL", values.URL_SYNTAX, lambda raw: values.parse_url(_text(raw)), str, _identity
)
COLLECTOR: Kind[str] = Kind(
    "URL",
    values.COLLECTOR_SYNTAX,
    lambda raw: values.parse_collector_url(_text(raw)),
    str,
    _identity,
)
DESTINATION: Kind[str] = Kind(
    "destination",
    values.DESTINATION_SYNTAX,
    lambda raw: values.parse_destination(_text(raw)),
    str,
    _identity,
)
HEADERS: Kind[tuple[tuple[str, Secret[str]], ...]] = Kind(
    "headers", _HEADERS_SYNTAX, _headers, _show_headers, _mask_headers
)
HEADER_NAMES: Kind[tuple[str, ...]] = Kind(
    "header names", _HEADER_NAMES_SYNTAX, _header_names, _show_list, _show_list
)
LINKS: Kind[tuple[tuple[str, str], ...]] = Kind(
    "links", _LINKS_SYNTAX, _links, _show_members, _table
)
MEMBERS: Kind[tuple[tuple[str, str], ...]] = Kind(
    "members", _MEMBERS_SYNTAX, _members, _show_members, _table
)
ENDPOINTS: Kind[tuple[str, ...]] = Kind(
    "addresses", _ENDPOINTS_SYNTAX, _endpoints, _show_list, _show_list
)
ORIGINS: Kind[tuple[str, ...]] = Kind("origins", _ORIGINS_SYNTAX, _origins, _show_list, _show_list)
ZONES: Kind[tuple[str, ...]] = Kind("zones", _ZONES_SYNTAX, _zones, _show_list, _show_list)
CERTIFICATE_NAMES: Kind[tuple[str, ...]] = Kind(
    "names", _CERTIFICATE_NAMES_SYNTAX, _certificate_names, _show_list, _show_list
)
