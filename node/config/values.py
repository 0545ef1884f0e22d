"""Parses and formats addresses, URLs and sizes."""

import re
from ipaddress import ip_address
from urllib.parse import unquote, urlsplit

import msgspec

from perdure.core.http_urls import complete_http_url
from perdure.core.limits import KIB, MIB

PORT_MAX = 65_535


class Address(msgspec.Struct, frozen=True):
    """Host and port to listen on. An empty host and ``::`` both mean all interfaces."""

    host: str
    port: int

    @property
    def listen_host(self) -> str:
        """The host to bind; empty for all interfaces, both IPv4 and IPv6."""
        return "" if self.host == "::" else self.host

    @property
    def reachable_host(self) -> str:
        """The host that local clients should connect to: ``localhost`` for a wildcard address."""
        return "localhost" if self.host in ("", "0.0.0.0", "::") else self.host

    @property
    def is_loopback(self) -> bool:
        """True if only this machine can connect to the listener."""
        try:
            return ip_address(self.host).is_loopback
        except ValueError:
            return self.host == "localhost"

    def overlaps(self, other: "Address") -> bool:
        """Returns whether the two hosts would conflict if they were bound to the same port."""
        return self.host == other.host or any(
            each.reachable_host != each.host for each in (self, other)
        )

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


# --- Addresses ----------------------------------------------------------------------------------

ADDRESS_SYNTAX = "host:port, such as '127.0.0.1:8080', ':9070' (all interfaces) or '[::1]:5122'"
URL_SYNTAX = "a URL such as 'http://perdure.example:8080'"
_HOST = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9._-]{0,251}[A-Za-z0-9])?", re.ASCII)
_IPV6 = re.compile(r"[0-9A-Fa-f:.]{2,45}", re.ASCII)


def parse_address(text: str) -> Address:
    """Parses a ``host:port`` address to listen on.

    Raises:
        ValueError: The address is malformed.
    """
    host, colon, port = text.strip().rpartition(":")
    if not colon or not re.fullmatch(r"[0-9]{1,5}", port, re.ASCII) or int(port) > PORT_MAX:
        raise ValueError(f"expected {ADDRESS_SYNTAX}, with a port from 0 to 65535")
    return Address(parse_host(host), int(port))


def parse_host(text: str) -> str:
    """Parses a host, stripping IPv6 brackets. ``*`` (all interfaces) becomes an empty string.

    Raises:
        ValueError: The text is not a valid host.
    """
    host = text.strip()
    if host in ("", "*"):
        return ""
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
        if ":" not in host:
            raise ValueError(f"expected {ADDRESS_SYNTAX}")
    elif ":" in host:
        raise ValueError(f"expected {ADDRESS_SYNTAX}; enclose IPv6 addresses in brackets")
    if not (_IPV6 if ":" in host else _HOST).fullmatch(host):
        raise ValueError(f"expected {ADDRESS_SYNTAX}")
    return host


def parse_url(text: str) -> str:
    """Normalizes an HTTP or HTTPS URL to end in a slash. The scheme defaults to ``http``.

    Raises:
        ValueError: The URL is malformed, or contains a query, a fragment or credentials.
    """
    try:
        url = complete_http_url(text)
    except ValueError as error:
        raise ValueError(f"expected {URL_SYNTAX} ({error})") from None
    parts = urlsplit(url)
    if parts.query or parts.fragment or "@" in parts.netloc:
        raise ValueError(f"expected {URL_SYNTAX}")
    return url if url.endswith("/") else f"{url}/"


COLLECTOR_SYNTAX = "a URL such as 'http://collector:4318' or 'grpc://collector:4317'"
_COLLECTOR_SCHEMES = {
    "grpc": "http", "grpcs": "https", "otlp+http": "http", "otlp+https": "https",
}  # fmt: skip


def parse_collector_url(text: str) -> str:
    """Validates the URL of an OpenTelemetry collector, and returns it with a trailing slash.

    Unlike ``parse_url``, this also accepts the ``grpc(s)`` and ``otlp+http(s)`` schemes.

    Raises:
        ValueError: The URL is malformed.
    """
    scheme, _, rest = text.strip().partition(":")
    plain = _COLLECTOR_SCHEMES.get(scheme.lower())
    if plain is None or not rest.startswith("/"):
        return parse_url(text)
    if not rest.startswith("//"):
        raise ValueError(f"expected {COLLECTOR_SYNTAX}")
    return scheme.lower() + parse_url(f"{plain}:{rest}").removeprefix(plain)


DESTINATION_SYNTAX = (
    "'s3://bucket/prefix', 'gs://bucket/prefix', 'az://container/prefix', or 'file:///directory' "
    "with an absolute path"
)
# The names that each provider allows for a bucket, by URL scheme.
_BUCKETS = {
    "s3": re.compile(r"[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]"),
    "gs": re.compile(r"[a-z0-9][a-z0-9._-]{1,220}[a-z0-9]"),
    "az": re.compile(r"[a-z0-9][a-z0-9-]{1,61}[a-z0-9]"),
}


def parse_destination(text: str) -> str:
    """Validates a snapshot destination URL, and strips any trailing slash.

    Raises:
        ValueError: The text is neither a bucket nor an absolute directory.
    """
    url = text.strip().rstrip("/")
    try:
        parts = urlsplit(url)
    except ValueError:
        raise ValueError(f"expected {DESTINATION_SYNTAX}") from None
    is_bucket = parts.scheme in _BUCKETS and _BUCKETS[parts.scheme].fullmatch(parts.netloc)
    is_folder = parts.scheme == "file" and not parts.netloc and len(parts.path) > 1
    if not (is_bucket or is_folder) or parts.query or parts.fragment or _has_control(url):
        raise ValueError(f"expected {DESTINATION_SYNTAX}")
    # Only S3's client accepts any text as a key.
    if parts.scheme in ("gs", "az") and not _is_plain_path(unquote(parts.path).strip("/")):
        raise ValueError(
            "expected a prefix without doubled slashes, control characters, or folders named '.' "
            "or '..'"
        )
    return url


def _is_plain_path(path: str) -> bool:
    return not path or not (_has_control(path) or {"", ".", ".."} & set(path.split("/")))


def _has_control(text: str) -> bool:
    return any(not character.isprintable() for character in text)


# --- Sizes --------------------------------------------------------------------------------------

SIZE_SYNTAX = "a number of bytes with or without a unit, such as '32 MiB', '500 kB' or 1048576"
_SIZE = re.compile(r"([0-9]+(?:\.[0-9]+)?)\s*([A-Za-z]*)", re.ASCII)
_SIZE_UNITS = {
    "": 1, "b": 1, "byte": 1, "bytes": 1,
    "kb": 1000, "mb": 1000**2, "gb": 1000**3, "tb": 1000**4,
    "k": KIB, "m": MIB, "g": KIB * MIB, "kib": KIB, "mib": MIB, "gib": KIB * MIB, "tib": MIB * MIB,
}  # fmt: skip
_FORMAT_UNITS = (("TiB", MIB * MIB), ("GiB", KIB * MIB), ("MiB", MIB), ("KiB", KIB))
_SIZE_TEXT_LENGTH_MAX = 40


def parse_size(text: str) -> int:
    """Parses a size such as ``32 MiB`` into a number of bytes.

    Raises:
        ValueError: The text is not a valid size, or not a whole number of bytes.
    """
    match = _SIZE.fullmatch(text.strip()) if len(text) <= _SIZE_TEXT_LENGTH_MAX else None
    unit = _SIZE_UNITS.get(match[2].lower()) if match is not None else None
    if match is None or unit is None:
        raise ValueError(f"expected {SIZE_SYNTAX}")
    whole, _, fraction = match[1].partition(".")
    scale: int = 10 ** len(fraction)
    size, remainder = divmod(int(whole + fraction) * unit, scale)
    if remainder:
        raise ValueError("expected a whole number of bytes")
    return size


def format_size(size: int) -> str:
    """Formats a byte count exactly, using the largest possible binary unit, as in ``32 MiB``."""
    for unit, scale in _FORMAT_UNITS:
        if size and size % scale == 0:
            return f"{size // scale} {unit}"
    return f"{size} B"
