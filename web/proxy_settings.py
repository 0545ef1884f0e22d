"""Chooses an HTTP proxy based on ``HTTPS_PROXY``, ``HTTP_PROXY`` and ``NO_PROXY``."""

from base64 import b64encode
from collections.abc import Mapping
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from urllib.parse import unquote_to_bytes, urlsplit

import msgspec

from perdure.core.secret import Secret

DEFAULT_PORTS = {"http": 80, "https": 443}


class ProxyError(OSError):
    """Raised if the proxy can't be used. The message never contains the proxy's credentials."""


class Proxy(msgspec.Struct, frozen=True, kw_only=True):
    """An HTTP proxy that supports ``CONNECT``.

    Attributes:
        variable: The environment variable that the proxy's URL came from.
        authorization: The ``Proxy-Authorization`` header value, if the URL contains credentials.
    """

    variable: str
    host: str
    port: int
    has_tls: bool
    authorization: Secret[str] | None

    def __str__(self) -> str:
        return f"the proxy {authority(self.host, self.port)} ({self.variable})"


def find_proxy(scheme: str, host: str, port: int, environment: Mapping[str, str]) -> Proxy | None:
    """Returns the proxy for a server, or None for a direct connection.

    Lowercase variables take precedence, as in curl. Loopback addresses never use a proxy.

    Raises:
        ProxyError: The variable that applies isn't the URL of an HTTP proxy.
    """
    variable, url = _look_up(f"{scheme}_proxy", environment)
    host = host.lower().rstrip(".")
    if not url or _is_loopback(host):
        return None
    _, exempt = _look_up("no_proxy", environment)
    if any(_matches(entry, host, port) for entry in exempt.lower().replace(",", " ").split()):
        return None
    return _parse(variable, url)


def authority(host: str, port: int) -> str:
    """Returns ``host:port``, with an IPv6 address in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _look_up(name: str, environment: Mapping[str, str]) -> tuple[str, str]:
    variable = name if name in environment else name.upper()
    return variable, environment.get(variable, "").strip()


def _parse(variable: str, url: str) -> Proxy:
    invalid = ProxyError(
        f"{variable} is not the URL of an HTTP proxy, such as http://user:password@proxy:3128: "
        "correct it, or add the server to NO_PROXY"
    )
    try:
        parts = urlsplit(url if "://" in url else f"http://{url}")
        port = parts.port
    except ValueError:
        raise invalid from None  # the cause may quote a part of the password
    has_stray_credentials = "@" in parts.path + parts.query + parts.fragment
    if parts.scheme not in DEFAULT_PORTS or not parts.hostname or has_stray_credentials:
        raise invalid
    authorization = None
    if parts.username is not None:
        pair = unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
        authorization = Secret(f"Basic {b64encode(pair).decode()}")
    return Proxy(
        variable=variable,
        host=parts.hostname,
        port=port or DEFAULT_PORTS[parts.scheme],
        has_tls=parts.scheme == "https",
        authorization=authorization,
    )


def _as_address(host: str) -> IPv4Address | IPv6Address | None:
    try:
        address = ip_address(host)
    except ValueError:
        return None
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address


def _is_loopback(host: str) -> bool:
    if (address := _as_address(host)) is not None:
        return address.is_loopback or address.is_unspecified
    return host == "localhost" or host.endswith(".localhost")


def _matches(entry: str, host: str, port: int) -> bool:
    """Returns whether a ``NO_PROXY`` entry matches the given host and port."""
    if entry == "*":
        return True
    if entry.count(":") == 1 or "]:" in entry:
        entry, _, only_port = entry.rpartition(":")
        if only_port != str(port):
            return False
    if (address := _as_address(host)) is None:
        domain = entry.removeprefix("*").strip(".")
        return host == domain or host.endswith(f".{domain}")
    try:
        return address in ip_network(entry.strip("[]"), strict=False)
    except ValueError:
        return False
