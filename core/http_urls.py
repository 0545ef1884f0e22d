"""Validates user-supplied HTTP URLs, and suggests corrections for common mistakes.

A typo must not send requests to the wrong machine. For example, the system resolver interprets the
host ``9080`` as the address 0.0.35.120.
"""

import re
import socket
from ipaddress import AddressValueError, IPv6Address
from urllib.parse import SplitResult, urlsplit

from perdure.core.secret import UNESCAPED_PASSWORD, redact_refused

SYNTAX = "http(s)://host[:port][/path]"

_HOST = re.compile(r"[A-Z0-9._-]+", re.IGNORECASE | re.ASCII)
_ABSOLUTE = re.compile(r"https?://(?![/\\])", re.IGNORECASE)
# "http:/host", "http//host" or "http:9080", but not "httpd:9080".
_BROKEN_SCHEME = re.compile(r"https?[:;/\\]", re.IGNORECASE)
# Matches a colon without a port, as in "unix:/socket", or "localhost:$PORT" with PORT unset.
_WITHOUT_PORT = re.compile(r"[^:/\\]+:(?=[/\\]|$)")
# These three patterns take a millisecond to compile, so that is deferred until a URL is invalid.
# _PREFIX matches a mistyped "http://", but not the "::" that starts an IPv6 address.
_PREFIX = r"(?i)(?:https?(?=[:;/\\])|[a-z][a-z0-9+.-]*(?=:[/\\]))?(?::(?!:)|;)?[/\\]*"
_SECURE_PREFIX = r"(?i)(?:[a-z]*ps|wss)(?=[:;/\\])"
_IPV6_WITH_PORT = r"(?ia)([0-9a-f:.]+):([0-9]{4,5})(?=/|$)"
_QUOTES = "'\"`<>"
_PORT = re.compile(r"[0-9]{1,5}(?=/|$)", re.ASCII)


def complete_http_url(text: str) -> str:
    """Validates a URL, adding ``http://`` if it has no scheme.

    Raises:
        ValueError: The URL is invalid. The message suggests a correction if possible.
    """
    url = text.strip()
    has_scheme = "://" in url or _BROKEN_SCHEME.match(url) is not None
    if not has_scheme and _WITHOUT_PORT.match(url) is not None:
        raise ValueError(f"expected {SYNTAX}, but the port is missing after the colon")
    return check_http_url(url if has_scheme else f"http://{url}")


def check_http_url(url: str) -> str:
    """Validates an absolute HTTP or HTTPS URL, and returns it unchanged.

    Raises:
        ValueError: The URL is invalid. The message suggests a correction if possible.
    """
    if _problem(url) is None:
        return url
    shown = redact_refused(url)  # both the reason and the guess may quote parts of it
    if (problem := _problem(shown)) is None:
        raise ValueError(UNESCAPED_PASSWORD if "@" in shown else f"expected {SYNTAX}")
    meant = _guess(shown)
    is_guess = meant != shown and _problem(meant) is None
    raise ValueError(f"{problem}: did you mean {meant}?" if is_guess else problem)


def split_server_url(url: str, schemes: str = "http:// or https://") -> SplitResult:
    """Splits the URL of a perdure server. ``schemes`` lists the choices for the error message.

    Raises:
        ValueError: The URL has another scheme, or an invalid host or port.
    """
    try:
        parts = urlsplit(url)
        _ = parts.port
    except ValueError:  # Its message may quote a part of the password.
        problem = "its host or port is invalid"
    else:
        if parts.scheme in ("http", "https") and parts.hostname:
            return parts
        problem = f"it must start with {schemes}"
    advice = f" ({UNESCAPED_PASSWORD})" if "@" in url else ""
    raise ValueError(f"{redact_refused(url)!r} is not a valid server URL: {problem}{advice}")


def check_host(host: str) -> None:
    """Rejects invalid host names, and names that would be misread as an IP address.

    Raises:
        ValueError: The text is neither a host name nor an IP address in its usual form.
    """
    if ":" in host:
        return  # IPv6
    try:
        name = host.encode("idna").decode()
    except UnicodeError:  # For example, a label is empty or too long.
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
    """Returns the reason why a URL is invalid, or None if it is valid."""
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
    except ValueError as error:  # This includes invalid ports and host names.
        return str(error)
    return None


def _guess(text: str) -> str:
    """Returns the URL that the user probably intended."""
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
