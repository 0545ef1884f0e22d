"""Protects the admin port against cross-site request forgery (CSRF) and DNS rebinding.

An operator's browser can reach the admin port, so any page that the operator visits could send it
requests, for example to kill invocations. The checks rely on headers that only browsers send, so
other clients are unaffected.
"""

import re
from ipaddress import ip_address
from urllib.parse import urlsplit

import msgspec

from perdure.access.register import AuthMode
from perdure.core.errors import CrossSiteRequest
from perdure.node.config.enums import UiMode
from perdure.node.config.model import Config
from perdure.web.codec_interface import Headers

_PRIVATE_DOMAINS = (".localhost", ".local", ".internal")
"""Domain suffixes that no public website can use, so they are safe from DNS rebinding."""
_OWN_SITES = (b"same-origin", b"none")
# A browser sends at least one of these headers, or has a "Mozilla" user agent.
_BROWSER_FIELDS = (b"accept-language", b"sec-fetch-site", b"origin")
_READING_METHODS = ("GET", "HEAD")
# These routes use POST but are read-only.
_READING_PATHS = ("/query", "/perdure/invocations/lookup")
_INSPECTION = re.compile(r"(/v[0-9])?/perdure/invocations/[^/]+/inspect")


class BrowserGuard(msgspec.Struct, frozen=True, kw_only=True):
    """Decides which browser requests the admin port accepts."""

    # Additional host names that browsers use to reach the port, such as a proxy's.
    hosts: frozenset[str] = frozenset()
    # True if the port is bound to loopback.
    is_local: bool = False
    # True if the port is explicitly configured not to require authentication.
    is_open: bool = False
    # True if browsers aren't allowed to make changes.
    is_read_only: bool = False

    def check(self, method: str, target: str, headers: Headers) -> None:
        """Rejects unsafe browser requests, based on their headers.

        Raises:
            CrossSiteRequest: The request may come from another site, or is a write from a browser
                in read-only mode.
        """
        fields = dict(reversed(headers))  # If a header is repeated, the first value wins.
        host = fields.get(b"host", b"").decode("latin-1").lower()
        # DNS rebinding makes a foreign page same-origin, so only the Host header gives it away.
        has_check = self.is_local or self.is_open
        if has_check and _is_browser(fields) and not self._is_known(host):
            raise CrossSiteRequest(
                f"this port requires no API key, so requests for the unknown host {host!r} are "
                "rejected: use an IP address or localhost, or add the name to ui.hosts"
            )
        if method in _READING_METHODS:
            return
        site, origin = fields.get(b"sec-fetch-site"), fields.get(b"origin")
        if site is None and origin is None:
            return  # not a browser
        if not (site in _OWN_SITES if site is not None else self._is_own(origin, host)):
            raise CrossSiteRequest(
                "this request came from a page on another site; if that site is a proxy for this "
                "port, add its name to ui.hosts"
            )
        path = target.partition("?")[0]
        if self.is_read_only and not (path.endswith(_READING_PATHS) or _INSPECTION.fullmatch(path)):
            raise CrossSiteRequest("ui.mode is read-only, so the web UI can't make changes")

    def _is_known(self, host: str) -> bool:
        """Returns whether a ``Host`` header is safe from DNS rebinding.

        IP addresses, private names and configured hosts are accepted, because an attacker's website
        can't be served under those names.
        """
        name = _without_port(host)
        is_private = "." not in name or name.endswith(_PRIVATE_DOMAINS)
        return is_private or name in self.hosts or _is_ip(name)

    def _is_own(self, origin: bytes | None, host: str) -> bool:
        """Returns whether an origin belongs to this port or to a configured proxy."""
        shown = (origin or b"").decode("latin-1").lower().partition("://")[2]
        return bool(shown) and (shown == host or _without_port(shown) in self.hosts)


def browser_guard(config: Config) -> BrowserGuard:
    """Creates the guard for a node's admin port."""
    advertised = urlsplit(config.admin.advertised_address or "").hostname
    return BrowserGuard(
        hosts=frozenset(name.lower() for name in (*config.ui.hosts, advertised or "") if name),
        is_local=config.admin.bind_address.is_loopback,
        is_open=config.admin.access is AuthMode.OPEN,
        is_read_only=config.ui.mode is UiMode.READ_ONLY,
    )


def _is_browser(fields: dict[bytes, bytes]) -> bool:
    is_named_so = fields.get(b"user-agent", b"").startswith(b"Mozilla/")
    return is_named_so or any(name in fields for name in _BROWSER_FIELDS)


def _without_port(host: str) -> str:
    if host.startswith("["):
        return host[1:].partition("]")[0]
    return host.partition(":")[0]


def _is_ip(name: str) -> bool:
    try:
        ip_address(name)
    except ValueError:
        return False
    return True
