"""Checks http(s) URLs that people write, and guesses what a wrong one was meant to be.

A wrong URL must not lead to another machine: the system reads ``9080`` as the address 0.0.35.120.
"""

import re
import socket
from ipaddress import AddressValueError, IPv6Address
from urllib.parse import urlsplit

SYNTAX = "http(s)://host[:port][/path]"

_HOST = re.compile(r"[A-Z0-9._-]+", re.IGNORECASE | re.ASCII)
_ABSOLUTE = re.compile(r"https?://(?![/\\])", re.IGNORECASE)
# "http:/host", "http//host" or "http:9080", but not "httpd:9080".
_BROKEN_SCHEME = re.compile(r"https?[:;/\\]", re.IGNORECASE)
# "unix:/socket" isn't an address on the host "unix", and "localhost:$PORT" may lack its variable.
_WITHOUT_PORT = re.compile(r"[^:/\\]+:(?=[/\\]|$)")
# Whatever was written before the host instead of "http://". A colon before another one is IPv6.
# These three are compiled for the first wrong URL: that takes a millisecond.
_PREFIX = r"(?i)(?:https?(?=[:;/\\])|[a-z][a-z0-9+.-]*(?=:[/\\]))?(?::(?!:)|;)?[/\\]*"
_SECURE_PREFIX = r"(?i)(?:[a-z]*ps|wss)(?=[:;/\\])"
_IPV6_WITH_PORT = r"(?ia)([0-9a-f:.]+):([0-9]{4,5})(?=/|$)"
_QUOTES = "'\"`<>"
_PORT = re.compile(r"[0-9]{1,5}(?=/|$)", re.ASCII)


def complete_http_url(text: str) -> str:
    """Returns an absolute http(s) URL. ``host:port`` without a scheme means http.

    Raises:
        ValueError: the text is not such a URL. The message says what was probably meant.
    """
    url = text.strip()
    has_scheme = "://" in url or _BROKEN_SCHEME.match(url) is not None
    if not has_scheme and _WITHOUT_PORT.match(url) is not None:
        raise ValueError(f"expected {SYNTAX}, but the port is missing after the colon")
    return check_http_url(url if has_scheme else f"http://{url}")


def check_http_url(url: str) -> str:
    """Returns an absolute http(s) URL unchanged.

    Raises:
        ValueError: the text is not such a URL. The message says what was probably meant.
    """
    if (problem := _problem(url)) is None:
        return url
    meant = _guess(url)
    is_guess = meant != url and _problem(meant) is None
    raise ValueError(f"{problem}: did you mean {meant}?" if is_guess else problem)


def check_host(host: str) -> None:
    """Rejects a host that can't have that name, or that the system would take for an IP address.

    Raises:
        ValueError: the text is neither a host name nor an IP address in its usual form.
    """
    if ":" in host:
        return  # IPv6
    try:
        name = host.encode("idna").decode()
    except UnicodeError:  # for example an empty or too long part
        name = ""
    if not _HOST.fullmatch(name):
        raise ValueError(f"{host} is not a valid host name")
    try:
        address = socket.inet_ntoa(socket.inet_aton(name))
    except OSError:
        return
    if address != name:
        raise ValueError(
            f"{host} is not a valid host name, and would be read as the IP address {address}"
        )


def _problem(url: str) -> str | None:
    """Returns what is wrong with a URL."""
    if _ABSOLUTE.match(url) is None or any(not each >= "!" or each.isspace() for each in url):
        return f"expected {SYNTAX}"
    try:
        parts = urlsplit(url)
        address = parts.netloc.rpartition("@")[2]
        if not address.startswith("[") and address.count(":") > 1:
            return f"expected {SYNTAX}, with an IPv6 address in brackets"
        if not parts.hostname or address.lower() in ("http:", "https:") or parts.port == 0:
            return f"expected {SYNTAX}"
        check_host(parts.hostname)
    except ValueError as error:  # also for ports and names that can't exist
        return str(error)
    return None


def _guess(text: str) -> str:
    """Returns the URL that a text was probably meant to be."""
    rest = text.strip().strip(_QUOTES)
    scheme = "https" if re.match(_SECURE_PREFIX, rest) else "http"
    while prefix := re.match(_PREFIX, rest):
        if not prefix[0]:
            break
        rest = rest[prefix.end() :]
    if _PORT.match(rest):
        return f"{scheme}://localhost:{rest}"
    if (match := re.match(_IPV6_WITH_PORT, rest)) and _is_ipv6(match[1]):
        return f"{scheme}://[{match[1]}]:{rest[match.start(2) :]}"
    host, slash, path = rest.partition("/")
    return f"{scheme}://[{host}]{slash}{path}" if _is_ipv6(host) else f"{scheme}://{rest}"


def _is_ipv6(text: str) -> bool:
    try:
        IPv6Address(text)
    except AddressValueError:
        return False
    return True
