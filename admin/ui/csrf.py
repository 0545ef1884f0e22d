"""Protects the admin port from pages of other web sites. Pure.

The port can end invocations, and browsers of operators can reach it, so any page that they visit
could send requests to it. Tools lack the headers of browsers, and may do everything.
"""

import re
from ipaddress import ip_address
from urllib.parse import urlsplit

import msgspec

from perdure.core.errors import CrossSiteRequest
from perdure.node.access.register import AuthMode
from perdure.node.config.enums import UiMode
from perdure.node.config.model import Config
from perdure.web.codec_interface import Headers

_PRIVATE_DOMAINS = (".localhost", ".local", ".internal")
"""No web site can have a name in them, and none without a dot."""
_OWN_SITES = (b"same-origin", b"none")
# Browsers send one of them, or say that they are "Mozilla".
_BROWSER_FIELDS = (b"accept-language", b"sec-fetch-site", b"origin")
_READING_METHODS = ("GET", "HEAD")
# They are POST requests, but change nothing.
_READING_PATHS = ("/query", "/perdure/invocations/lookup")
_INSPECTION = re.compile(r"(/v[0-9])?/perdure/invocations/[^/]+/inspect")


class BrowserGuard(msgspec.Struct, frozen=True, kw_only=True):
    """Decides which requests may come from a browser.

    ``hosts``: names besides its own under which browsers reach the port, such as a proxy's.
    ``is_local``: only this machine can reach the port. ``is_open``: a setting opens the port to all
    callers of its network. ``is_read_only``: browsers change nothing.
    """

    hosts: frozenset[str] = frozenset()
    is_local: bool = False
    is_open: bool = False
    is_read_only: bool = False

    def check(self, method: str, target: str, headers: Headers) -> None:
        """Checks a request by its headers.

        Raises:
            CrossSiteRequest: a page of another site may have sent it, or pages may only read.
        """
        fields = dict(reversed(headers))  # the first of each name
        host = fields.get(b"host", b"").decode("latin-1").lower()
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
        """Returns whether a page of another site can't have this host name."""
        name = _without_port(host)
        is_private = "." not in name or name.endswith(_PRIVATE_DOMAINS)
        return is_private or name in self.hosts or _is_ip(name)

    def _is_own(self, origin: bytes | None, host: str) -> bool:
        """Returns whether a page that this port has served can have this origin."""
        shown = (origin or b"").decode("latin-1").lower().partition("://")[2]
        return bool(shown) and (shown == host or _without_port(shown) in self.hosts)


def browser_guard(config: Config) -> BrowserGuard:
    """Returns the guard of a node's admin port."""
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
