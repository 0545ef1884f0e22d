"""Request authentication and permission checks.

Authentication needs only the request head, so a request can be rejected before its body is
buffered. An open port also serves anonymous callers, but still validates API keys, so that keys can
be tested before they are required. A closed port additionally accepts tokens, client certificates
and proxied users if there are rules for them.
"""

from collections.abc import Callable
from typing import NamedTuple, Protocol

import msgspec

from perdure.access.caller import ANONYMOUS, NO_LIMITS, Caller, Limits
from perdure.access.evidence import CertificateEvidence, Evidence, KeyEvidence, TokenEvidence
from perdure.access.keys import DIGEST_BYTES, LENGTH, PREFIX, digest_of, has_valid_checksum
from perdure.access.permissions import ROLE_PERMISSIONS, Permission, Role
from perdure.access.plaintext import is_plaintext_from_elsewhere
from perdure.access.register import Access, AuthMode, Port
from perdure.access.sessions import (
    Sessions,
    find_sessions,
    has_ended,
    read,
    sign,
    without_cookie,
)
from perdure.access.throttle import Throttle
from perdure.access.unidentified_callers import UnidentifiedCallers
from perdure.core.clock import Clock
from perdure.core.errors import (
    CredentialsMissing,
    CredentialsNeedTls,
    CredentialsRefused,
    KeyLimitReached,
    PerdureError,
    QueueFull,
    RightMissing,
)
from perdure.core.limits import SESSION_MS
from perdure.web.codec_interface import Headers
from perdure.web.exchange import Exchange

KEY_HEADER = b"x-perdure-key"
CALLER_HEADER = b"x-perdure-caller"
"""The header that tells a handler who called it."""
_AUTHORIZATION = b"authorization"
_COOKIE = b"cookie"
_OWN_HEADERS = frozenset({_AUTHORIZATION, KEY_HEADER, CALLER_HEADER})
_READ_HEADERS = _OWN_HEADERS | {_COOKIE}
_BEARER = "bearer"
_UNAUTHORIZED = 401
_TOKEN_DOTS = 2  # in a JSON Web Token
NEEDS_TLS = (
    "this node accepts credentials from other machines only over TLS: use https:// instead of "
    "http://. To allow plain HTTP, for example behind a proxy that terminates TLS, start the node "
    "with PERDURE_TLS__REQUIRED=false"
)


class Credentials(NamedTuple):
    """The credentials found in a request's headers."""

    key: str | None
    # A bearer token that isn't an API key. It may be intended for the handler.
    token: str | None
    # A description of any credentials other than an API key, for error messages.
    other: str
    # True if the client sent reserved headers, which must not be passed on to a handler.
    has_own_headers: bool
    # True if there is a cookie header, which may contain a session cookie.
    has_cookie: bool


_NO_CREDENTIALS = Credentials(
    key=None, token=None, other="", has_own_headers=False, has_cookie=False
)


OnHead = Callable[[Exchange], None]


class Identities(Protocol):
    """Identifies callers by token, session cookie, client certificate or proxy headers.

    ``IdentityRules`` implements this. Its methods raise the errors listed in
    ``Authenticator.admit``.
    """

    def hold(self, token: str, exchange: Exchange, on_head: OnHead) -> bool: ...

    def by_token(self, token: str, exchange: Exchange) -> Caller | None: ...

    def by_session(self, content: bytes) -> Caller | None: ...

    def by_certificate(self, exchange: Exchange) -> Caller | None: ...

    def recheck(self, evidence: TokenEvidence | CertificateEvidence, now_ms: int) -> Caller: ...

    def behind_proxy(self, proxy: Caller, exchange: Exchange) -> Caller: ...

    def without_proxy_headers(self, headers: Headers) -> Headers: ...


class KnownKey(msgspec.Struct, frozen=True):
    """The caller and expiry time associated with an API key."""

    caller: Caller
    expires_at_ms: int | None
    # The digest of the key's newest secret with the same grant.
    newest: bytes

    def is_valid(self, now_ms: int) -> bool:
        return self.expires_at_ms is None or now_ms < self.expires_at_ms


class AccessTable(msgspec.Struct, frozen=True):
    """The effective access settings, with API keys indexed by digest."""

    access: Access = Access()
    by_digest: dict[bytes, KnownKey] = {}


def compile_access(access: Access) -> AccessTable:
    """Builds an ``AccessTable`` by indexing the API keys in ``access`` by digest."""
    known_keys: dict[bytes, KnownKey] = {}
    for name, key in access.keys.items():
        limits = Limits(key.rate, key.at_once)
        for digest in key.digests:
            grant = msgspec.structs.replace(key.grant, is_anonymous=digest.is_anonymous)
            caller = Caller(f"key/{name}", [grant], limits, KeyEvidence(digest.sha256))
            newest = next(each for each in key.digests if each.is_anonymous == digest.is_anonymous)
            known_keys[digest.sha256] = KnownKey(caller, digest.expires_at_ms, newest.sha256)
    return AccessTable(access, known_keys)


class PortStatistics(msgspec.Struct, frozen=True):
    """Authentication statistics for one port."""

    port: Port
    # True if other machines can use the port without credentials, unless the node's configuration
    # explicitly allows that.
    is_exposed: bool
    # The number of requests with invalid credentials.
    refused: int


class Authenticator:
    """Authenticates the requests that arrive on one port.

    Args:
        setting: The port's mode in the node's configuration. Unless it is ``AUTO``, it overrides
            the mode in ``table``.
        table: Returns the current keys and authentication modes.
        is_local: Whether the port listens on a loopback address.
        sessions: Returns the cookie signing keys. None if browsers can't sign in on this port.
        note_use: Called with a key's digest whenever the key is accepted.
        prefers_tls: Whether other machines must use TLS to send credentials.
        advice: Tells a caller without credentials how to get a key, or to open the port.
    """

    def __init__(
        self,
        port: Port,
        setting: AuthMode,
        table: Callable[[], AccessTable],
        clock: Clock,
        *,
        is_local: bool,
        sessions: Callable[[], Sessions] | None = None,
        note_use: Callable[[bytes], object] = len,
        prefers_tls: bool = False,
        advice: str = "",
    ) -> None:
        self.port = port
        self.is_local = is_local
        # Recent callers with no credentials and with invalid credentials, respectively.
        self.unidentified = UnidentifiedCallers()
        self.refused = UnidentifiedCallers()
        self._rejected_count = 0
        self.throttle = Throttle(clock)
        self.setting = setting
        self._table = table
        self._clock = clock
        self._sessions = sessions
        # None as long as only API keys are accepted.
        self.identities: Identities | None = None
        self._note_use = note_use
        self._prefers_tls = prefers_tls
        self._advice = advice

    @property
    def access(self) -> Access:
        """The access settings that are in effect."""
        return self._table().access

    @property
    def is_closed(self) -> bool:
        """True if callers need credentials."""
        auth_mode = self.setting
        if auth_mode is AuthMode.AUTO:
            auth_mode = self._table().access.auth_mode(self.port)
        if auth_mode is AuthMode.AUTO:
            return not self.is_local and (self.port is Port.ADMIN or self.access.closes_ingress)
        return auth_mode is AuthMode.CLOSED

    @property
    def is_exposed(self) -> bool:
        """True if other machines can use the port without credentials.

        A port that the node's configuration explicitly opens doesn't count as exposed.
        """
        return self.setting is AuthMode.AUTO and not self.is_local and not self.is_closed

    def lacks_tls(self, exchange: Exchange) -> bool:
        """Returns whether a request's connection is unfit to carry credentials."""
        return self._prefers_tls and is_plaintext_from_elsewhere(exchange)

    def has_key(self, name: str) -> bool:
        """Returns whether an API key with this name exists and hasn't expired."""
        table, now_ms = self._table(), self._clock.now_ms()
        key = table.access.keys.get(name)
        return key is not None and any(
            table.by_digest[digest.sha256].is_valid(now_ms) for digest in key.digests
        )

    def recheck(self, evidence: Evidence) -> Caller:
        """Returns the caller, with its current permissions, for credentials verified earlier.

        Raises:
            CredentialsRefused, NoRuleFits: The credentials are no longer valid.
        """
        now_ms = self._clock.now_ms()
        if isinstance(evidence, KeyEvidence):
            known = self._table().by_digest.get(evidence.digest)
            if known is None or not known.is_valid(now_ms):
                raise CredentialsRefused("this API key was rotated or removed, or has expired")
            return known.caller
        if self.identities is None:
            raise CredentialsRefused("this node accepts neither tokens nor client certificates")
        return self.identities.recheck(evidence, now_ms)

    def statistics(self) -> PortStatistics:
        return PortStatistics(self.port, self.is_exposed, self._rejected_count)

    def admit(self, exchange: Exchange, *, needs_key: bool = True) -> Caller:
        """Authenticates a request and returns the caller, also setting ``exchange.caller``.

        The API key or token is removed from the headers, so that later code can't record or forward
        the secret. An authenticated caller's name is added as ``x-perdure-caller``.

        Anonymous requests are counted in ``self.unidentified``. Pass ``needs_key=False`` if even a
        closed port would serve the request. The flag only turns off this counting.

        Raises:
            CredentialsMissing: The port is closed, and the request has no credentials.
            CredentialsRefused: The API key or token is invalid, or was sent without TLS.
            NoRuleFits: The caller is authenticated, but no rule grants it any permission.
            IssuerUnavailable, TooManyRequests: The token can't be verified at the moment.
            KeyLimitReached: The key has exceeded its rate limit.
        """
        credentials = find_credentials(exchange.headers)
        if exchange.caller is None:
            try:
                caller, is_token = self._identify(credentials, exchange)
                if caller is not ANONYMOUS and self.lacks_tls(exchange):
                    raise CredentialsNeedTls(NEEDS_TLS)
            except CredentialsRefused:
                self._rejected_count += 1
                self._count(self.refused, exchange)
                raise
        else:  # already identified by the transport, such as the Unix socket
            caller, is_token = exchange.caller, False
        if self.identities is not None and Permission.SPEAK in caller.permissions:
            caller = self.identities.behind_proxy(caller, exchange)
        if caller.limits is not NO_LIMITS:
            self.throttle.count(caller)
        exchange.caller = caller
        if credentials.has_own_headers or caller is not ANONYMOUS:
            exchange.headers = [
                field
                for field in exchange.headers
                if field[0] not in _OWN_HEADERS
                or (field[0] == _AUTHORIZATION and not is_token and not _has_key(field[1]))
            ]
            if caller is not ANONYMOUS:
                exchange.headers.append((CALLER_HEADER, caller.name.encode()))
        if caller is ANONYMOUS and needs_key:
            self._count(self.unidentified, exchange)
        if (
            credentials.has_cookie and self._sessions is None
        ):  # browsers send it to all ports of a host
            exchange.headers = without_cookie(exchange.headers)
        if self.identities is not None:
            exchange.headers = self.identities.without_proxy_headers(exchange.headers)
        return caller

    def hold(self, exchange: Exchange, on_head: OnHead) -> bool:
        """Defers a request if its token can't be verified until a public key is fetched.

        Returns True if the request was deferred. ``on_head`` is then called when the wait ends.
        """
        identities = self.identities
        if identities is None:
            return False
        credentials = find_credentials(exchange.headers)
        token = credentials.key or (credentials.token if self.is_closed else None)
        return token is not None and identities.hold(token, exchange, on_head)

    def sign_in(self, key: str) -> str:
        """Exchanges an API key for the value of a session cookie.

        A rotated key can have several valid secrets. The cookie refers to the newest one, so that
        the session survives when an older secret expires.

        Raises:
            CredentialsRefused: The key is not valid.
        """
        assert self._sessions is not None
        self.identify_key(key)
        return self.sign_in_user(self._table().by_digest[digest_of(key)].newest)

    def sign_in_user(self, content: bytes) -> str:
        """Returns the signed value for a new session cookie.

        The session lasts ``SESSION_MS``. ``content`` identifies who has signed in, and is either an
        API key's digest or a ``SignedIn`` struct encoded as JSON.
        """
        assert self._sessions is not None
        return sign(content, self._sessions(), self._clock.now_ms() + SESSION_MS)

    def _identify(self, credentials: Credentials, exchange: Exchange) -> tuple[Caller, bool]:
        """Identifies the caller from the request's credentials.

        Returns ``(caller, is_token)``. ``is_token`` is true if the caller was identified by an
        issuer's token in the ``authorization`` header.
        """
        if credentials.key is not None:
            if self.identities is not None and credentials.key.count(".") == _TOKEN_DOTS:
                caller = self.identities.by_token(credentials.key, exchange)
                if caller is not None:
                    return caller, False
            return self.identify_key(credentials.key), False
        if self._sessions is not None:
            caller = self._find_session(exchange.headers, self._sessions())
            if caller is not None:
                return caller, False
        if not self.is_closed:
            return ANONYMOUS, False
        if self.identities is not None:
            if credentials.token is not None:
                caller = self.identities.by_token(credentials.token, exchange)
                if caller is not None:
                    return caller, True
            caller = self.identities.by_certificate(exchange)
            if caller is not None:
                return caller, False
        raise CredentialsMissing(self._explain(credentials.other))

    def _find_session(self, headers: Headers, sessions: Sessions) -> Caller | None:
        """Identifies the caller by session cookie. Returns None if no cookie is valid."""
        for value in find_sessions(headers, sessions, self._clock.now_ms()).values():
            if (caller := self.identify_session(value, sessions)) is not None:
                return caller
        return None

    def identify_session(self, value: str, sessions: Sessions) -> Caller | None:
        """Returns the caller that a session cookie belongs to, or None if the session has ended."""
        content = read(value, sessions, self._clock.now_ms())
        caller = self._read_session(content) if content is not None else None
        return None if caller is None or has_ended(sessions, caller.name, value) else caller

    def _read_session(self, content: bytes) -> Caller | None:
        now_ms = self._clock.now_ms()
        if len(content) != DIGEST_BYTES:
            return self.identities.by_session(content) if self.identities is not None else None
        known = self._table().by_digest.get(content)
        if known is None or not known.is_valid(now_ms):
            return None
        self._note_use(content)
        return known.caller

    def _count(self, callers: UnidentifiedCallers, exchange: Exchange) -> None:
        """Counts a request under its client address and user agent."""
        address = exchange.get_extra_info("peername")
        if address:  # in-process clients have no address
            program = exchange.header(b"user-agent") or b""
            callers.count(address[0], program, self._clock.now_ms())

    def identify_key(self, key: str) -> Caller:
        """Returns the caller that an API key belongs to, and records that the key was used.

        Raises:
            CredentialsRefused: The key is malformed, unknown or expired.
        """
        digest = digest_of(key)
        known = self._table().by_digest.get(digest)
        if known is None:
            if has_valid_checksum(key):
                raise CredentialsRefused(
                    "this API key is not recognized: it was removed, or belongs to another cluster"
                )
            raise CredentialsRefused(
                f"this API key is incomplete or mistyped: it has {len(key)} characters, and a "
                f"complete key has {LENGTH}"
            )
        if not known.is_valid(self._clock.now_ms()):
            raise CredentialsRefused(
                f"this API key ({known.caller.name}) has expired: ask an operator for a new one"
            )
        self._note_use(digest)
        return known.caller

    def _explain(self, other: str) -> str:
        suffix = f", and the request has {other}" if other else ""
        how = " over HTTPS" if self._prefers_tls else ""
        advice = f"send it{how} as `authorization: Bearer {PREFIX}…`"
        if self.port is Port.ADMIN:
            advice += ", or set PERDURE_AUTH_TOKEN (for restate commands: RESTATE_AUTH_TOKEN)"
        message = f"the {self.port.value} port needs an API key{suffix}: {advice}"
        return f"{message}. {self._advice}" if self._advice else message


def find_credentials(headers: Headers) -> Credentials:
    """Extracts the credentials from request headers.

    A key in ``x-perdure-key`` takes precedence over one in ``authorization``. Clients can therefore
    use ``authorization`` to pass other credentials to the handler.
    """
    fields = dict(headers)
    if _READ_HEADERS.isdisjoint(fields):
        return _NO_CREDENTIALS
    authorization = fields.get(_AUTHORIZATION, b"").decode("latin-1").strip()
    key, token, other = _read_authorization(authorization)
    own_key = fields.get(KEY_HEADER, b"").decode("latin-1").strip()
    has_own_headers = KEY_HEADER in fields or CALLER_HEADER in fields
    return Credentials(own_key or key, token, other, has_own_headers, _COOKIE in fields)


def _has_key(authorization: bytes) -> bool:
    """Returns whether an ``authorization`` header contains an API key."""
    return _read_authorization(authorization.decode("latin-1").strip())[0] is not None


def _read_authorization(value: str) -> tuple[str | None, str | None, str]:
    """Parses an ``authorization`` header into ``(API key, bearer token, description)``.

    The description is used in error messages when the header holds anything but an API key.
    """
    scheme, _, token = value.partition(" ")
    if scheme.startswith(PREFIX):
        return value, None, ""
    if scheme.lower() != _BEARER:
        return None, None, f"credentials with the scheme {scheme!r}" if scheme else ""
    token = token.strip()
    return (token, None, "") if token.startswith(PREFIX) else (None, token, "another kind of token")


def rejection_headers(error: PerdureError) -> Headers:
    """Returns the ``retry-after`` or ``www-authenticate`` header for an error, if one applies."""
    if isinstance(error, KeyLimitReached):
        return [(b"retry-after", b"1")]
    if isinstance(error, QueueFull):
        return [(b"retry-after", b"%d" % error.retry_after_seconds)]
    return [(b"www-authenticate", b"Bearer")] if error.http_status == _UNAUTHORIZED else []


def check_permission(
    caller: Caller,
    permission: Permission,
    service: str | None = None,
    handler: str | None = None,
    key: str | None = None,
) -> None:
    """Raises ``RightMissing`` unless the caller has the permission for the given target.

    Passing None for ``service``, ``handler`` or ``key`` requires the permission for all services,
    handlers or objects, respectively.
    """
    if caller.may(permission, service, handler, key):
        return
    require_any_target(caller, permission)
    where = "/".join(part for part in (service, key, handler) if part is not None)
    raise RightMissing(
        f"{caller.name} has the permission {permission.value!r} only for some services, handlers "
        f"or object keys, and not for {where or 'all of them'}"
    )


def require_any_target(caller: Caller, permission: Permission) -> None:
    """Raises ``RightMissing`` if the caller lacks the permission entirely.

    A permission that is restricted to certain services, handlers or objects passes this check.
    """
    if permission not in caller.permissions:
        roles = ", ".join(role for role in Role if permission in ROLE_PERMISSIONS[role])
        advice = f": use a key with one of the roles {roles}" if roles else ""
        raise RightMissing(f"{caller.name} lacks the permission {permission.value!r}{advice}")
