"""Rule-based authentication by token, client certificate or trusted proxy."""

import asyncio
import ssl
from collections.abc import Callable
from functools import partial
from ipaddress import ip_address
from typing import Any, cast
from urllib.parse import quote

import msgspec

from perdure.access.browser_sign_in import SignedIn
from perdure.access.caller import Caller
from perdure.access.evidence import CertificateEvidence, TokenEvidence
from perdure.access.issuers import Issuers, caller_name
from perdure.access.permissions import Permission
from perdure.access.register import Access
from perdure.access.rules import find_grants
from perdure.core.errors import CredentialsRefused, NoRuleFits
from perdure.core.limits import HELD_BODY_BYTES_MAX, HELD_REQUEST_MS, HELD_REQUESTS_MAX
from perdure.web.codec_interface import Headers
from perdure.web.exchange import Exchange

_NAME_SAFE = "/:|@+=,*~ "  # in addition to letters, digits and _.-
_OWN_SITES = (b"same-origin", b"none")
# Maps the ssl module's certificate name types to claims. The first type that is present provides
# the caller's name.
_KINDS = {"DNS": "dns", "URI": "uri", "email": "email", "commonName": "common-name"}

OnHead = Callable[[Exchange], None]

_WITHOUT_BODY = ("GET", "HEAD", "DELETE")


class IdentityRules:
    """Authenticates callers by token, session cookie, client certificate or proxy headers.

    A caller's permissions come from the configured rules that match its claims.
    """

    def __init__(self, issuers: Issuers) -> None:
        self.issuers = issuers
        self._access = Access()
        self._held = _HeldRequests()

    def replace(self, access: Access) -> None:
        """Switches to the token issuers and access rules in ``access``."""
        before, self._access = self._access, access
        if access.issuers != before.issuers:
            self.issuers.replace(access.issuers)

    def hold(self, token: str, exchange: Exchange, on_head: OnHead) -> bool:
        """Defers a request if ``token`` can't be verified until a public key is fetched.

        Returns True if the request was deferred. ``on_head`` is then called when the wait ends.
        """
        if not self._access.issuers:
            return False
        fetch = self.issuers.find_fetch(token)
        return fetch is not None and self._held.add(fetch, exchange, on_head)

    def by_token(self, token: str, exchange: Exchange) -> Caller | None:
        """Returns the caller that a token identifies, or None if no issuers are configured.

        Raises:
            PerdureError: See ``Issuers.identify``.
        """
        if not self._access.issuers:
            return None
        peer = exchange.get_extra_info("peername")
        return self.issuers.identify(token, peer[0] if peer else "")

    def by_session(self, content: bytes) -> Caller | None:
        """Identifies the caller from the content of a session cookie.

        Returns None if the user's issuer has been removed, or if no rule matches the user any more.
        """
        user = msgspec.json.decode(content, type=SignedIn)
        issuer = self._access.issuers.get(user.issuer)
        if issuer is None:
            return None
        name = caller_name(user.issuer, user.subject)
        try:
            return Caller(name, find_grants(issuer.rules, user.claims, name))
        except NoRuleFits:
            return None

    def by_certificate(self, exchange: Exchange) -> Caller | None:
        """Returns the caller identified by the connection's client certificate, if any.

        Cross-site requests are ignored, because a browser presents its certificate regardless of
        which site initiated the request.

        Raises:
            NoRuleFits: No rule matches the certificate.
        """
        rules, session = self._access.certificates, exchange.get_extra_info("ssl_object")
        if not rules or session is None or _is_cross_site(exchange):
            return None
        certificate = cast("dict[str, Any] | None", session.getpeercert()) or {}
        if not (names := read_names(certificate)):
            return None
        return self._holder_of(CertificateEvidence(names, certificate.get("notAfter", "")))

    def recheck(self, evidence: TokenEvidence | CertificateEvidence, now_ms: int) -> Caller:
        """Returns the caller for a token or certificate that was verified earlier.

        Raises:
            CredentialsRefused, NoRuleFits: It is no longer valid.
        """
        if isinstance(evidence, TokenEvidence):
            return self.issuers.recheck(evidence)
        # TLS checks the date only during the handshake.
        if now_ms > ssl.cert_time_to_seconds(evidence.not_after) * 1000:
            raise CredentialsRefused("this client certificate has expired")
        return self._holder_of(evidence)

    def _holder_of(self, certificate: CertificateEvidence) -> Caller:
        claims = certificate.names
        first = next(claims[kind][0] for kind in _KINDS.values() if kind in claims)
        name = f"certificate/{quote(first, safe=_NAME_SAFE)}"
        return Caller(
            name, find_grants(self._access.certificates, claims, name), evidence=certificate
        )

    def behind_proxy(self, proxy: Caller, exchange: Exchange) -> Caller:
        """Returns the user on whose behalf a trusted proxy sent the request.

        Returns ``proxy`` itself if the headers name no user. Also sets ``exchange.client_address``
        to the address that the proxy reports.

        Raises:
            CredentialsRefused: A cross-site request used the user's proxy session.
            NoRuleFits: No rule matches the user.
        """
        settings = self._access.proxy
        if settings is None:
            return proxy
        exchange.client_address = _read_address(exchange.headers, settings.address_header.encode())
        user = exchange.header(settings.user_header.encode())
        if not user:
            return proxy
        if _is_cross_site(exchange):
            raise CredentialsRefused(
                "this request was sent by a page on another site, using the user's proxy session"
            )
        groups = exchange.header(settings.groups_header.encode()) or b""
        claims = {
            "user": user.decode("latin-1").strip(),
            "groups": [each.strip() for each in groups.decode("latin-1").split(",")],
        }
        name = f"proxy/{quote(str(claims['user']), safe=_NAME_SAFE)}"
        grants = find_grants(settings.rules, claims, name)
        if not proxy.authenticated().may(Permission.SPEAK):
            grants = [msgspec.structs.replace(each, is_anonymous=True) for each in grants]
        return Caller(name, grants)

    def without_proxy_headers(self, headers: Headers) -> Headers:
        """Strips the user and group headers, which only a proxy may set."""
        settings = self._access.proxy
        if settings is None:
            return headers
        own = (settings.user_header.encode(), settings.groups_header.encode())
        return [field for field in headers if field[0] not in own]


def _read_address(headers: Headers, header_name: bytes) -> str:
    """Returns the client's IP address as reported by the proxy, without any port.

    Only the header's last entry is trusted, because clients can forge the earlier ones. Returns an
    empty string if that entry is missing or invalid.
    """
    values = [value for name, value in headers if name == header_name]
    text = values[-1].decode("latin-1").rpartition(",")[2].strip() if values else ""
    if text.startswith("["):
        text = text[1:].partition("]")[0]
    elif text.count(":") == 1:
        text = text.partition(":")[0]
    try:
        return str(ip_address(text))
    except ValueError:
        return ""


def _is_cross_site(exchange: Exchange) -> bool:
    """Returns whether a browser reports that another origin initiated the request."""
    return (exchange.header(b"sec-fetch-site") or b"none") not in _OWN_SITES


def read_names(certificate: dict[str, Any]) -> dict[str, list[str]]:
    """Extracts the names from a client certificate, for matching against access rules.

    The names are grouped by kind: ``dns``, ``uri``, ``email`` and ``common-name``.
    """
    subject = [pair for group in certificate.get("subject", ()) for pair in group]
    names_by_kind = dict[str, list[str]]()
    for kind, name in (*certificate.get("subjectAltName", ()), *subject):
        if kind in _KINDS:
            names_by_kind.setdefault(_KINDS[kind], []).append(name)
    return names_by_kind


class _HeldRequests:
    """Requests that are waiting for a token issuer's public keys to be fetched.

    These requests aren't authenticated yet, so their number, size and waiting time are limited.
    """

    def __init__(self) -> None:
        self._count = 0

    def add(self, fetch: asyncio.Future[None], exchange: Exchange, on_head: OnHead) -> bool:
        """Pauses a request until ``fetch`` finishes or the wait times out.

        ``on_head`` is then called, unless the client has disconnected. Returns False without
        pausing if too many requests are already waiting, or if the body may be too large.
        """
        size = exchange.content_length()
        is_small = size <= HELD_BODY_BYTES_MAX if size else exchange.method in _WITHOUT_BODY
        if self._count >= HELD_REQUESTS_MAX or not is_small:
            return False
        self._count += 1
        exchange.hold()
        is_over = asyncio.get_running_loop().create_future()
        timer = asyncio.get_running_loop().call_later(HELD_REQUEST_MS / 1000, _end, is_over)
        fetch.add_done_callback(partial(_end, is_over))
        is_over.add_done_callback(partial(self._go_on, timer, exchange, on_head))
        return True

    def _go_on(
        self,
        timer: asyncio.TimerHandle,
        exchange: Exchange,
        on_head: OnHead,
        _: asyncio.Future[None],
    ) -> None:
        timer.cancel()
        self._count -= 1
        if not exchange.is_finished:  # its client may have disconnected
            on_head(exchange)
            exchange.resume()


def _end(waiting: asyncio.Future[None], _: object = None) -> None:
    if not waiting.done():
        waiting.set_result(None)
