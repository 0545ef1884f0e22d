"""Browser sessions, stored in signed cookies.

A session cookie contains either a user's identity or the digest of an API key. In the latter case,
the session ends when the key expires or is removed. Any node can verify a cookie, because the
signing keys are in the metadata store, in the ``access-sessions`` register. That register is
excluded from backups. A separate cookie holds the state of a pending OpenID Connect sign-in.

Browsers send cookies to every port of a host, so each cluster uses a different cookie name.
"""

import hmac
import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from binascii import Error as Base64Error
from hashlib import sha256
from math import inf

import msgspec

from perdure.core.limits import SESSION_MS, SIGN_IN_MS
from perdure.web.codec_interface import Headers

# The keys that sign session cookies are rotated daily.
SESSION_KEY_MS = 24 * 3_600_000


KEY = "access-sessions"
COOKIE = "perdure"
"""The base name of the session cookie. The cluster's suffix is appended to it."""
_SECURE = "__Host-"
"""Browsers accept cookies with this prefix only over HTTPS, and only for the exact host."""
SIGN_IN_COOKIE = "perdure-sign-in"
"""The base name of the cookie for a pending sign-in.

Part of the OAuth ``state`` is appended, so that sign-ins in different tabs use different cookies.
"""
SECRET_BITS = 256
ENDED_MAX = 1_000
"""The number of revocations beyond which single sessions are no longer recorded."""
_SUFFIX_LETTERS = 8
_STATE_LETTERS = 16
_SESSION_LETTERS = 24
_OWN_NAME = re.compile(
    rf"({_SECURE})?({COOKIE}(-[0-9a-f]{{{_SUFFIX_LETTERS}}})?"
    rf"|{SIGN_IN_COOKIE}(-[0-9a-f]{{{_STATE_LETTERS}}})?)".encode()
)
_TIME_BYTES = 8
_SIGNATURE_BYTES = 32


class SigningKey(msgspec.Struct, frozen=True):
    """A key that signs cookies for one day, and verifies them until they expire."""

    secret: bytes
    made_at_ms: int


class Sessions(msgspec.Struct, frozen=True):
    """The cookie signing keys and session revocations that all nodes share.

    This is the value stored in the ``access-sessions`` register. The sessions themselves exist only
    in cookies.
    """

    # Newest first.
    keys: tuple[SigningKey, ...] = ()
    # The time at which each caller was signed out. Cookies issued before then are invalid. Single
    # sessions are listed here too, because earlier releases would drop another field.
    ended: dict[str, int] = {}
    # The cookie name's suffix. A register from an earlier release gains one at the next rotation.
    suffix: str = ""

    @property
    def cookie(self) -> str:
        """The name of the session cookie, without the ``__Host-`` prefix."""
        return f"{COOKIE}-{self.suffix}" if self.suffix else COOKIE

    def has_current(self, now_ms: int) -> bool:
        """Returns whether the newest key is recent enough to sign new cookies."""
        return bool(self.keys) and now_ms - self.keys[0].made_at_ms < SESSION_KEY_MS


def renew(sessions: Sessions, secret: int, now_ms: int) -> Sessions:
    """Returns a copy of ``sessions`` with a new signing key.

    Old keys are dropped once all of their cookies have expired. If the cookie name has no suffix
    yet, one is generated.
    """
    new = SigningKey(secret.to_bytes(SECRET_BITS // 8), now_ms)
    needed_since_ms = now_ms - SESSION_KEY_MS - SESSION_MS
    keys = (new, *(key for key in sessions.keys if key.made_at_ms > needed_since_ms))
    suffix = sessions.suffix or sha256(new.secret).hexdigest()[:_SUFFIX_LETTERS]
    return Sessions(keys, sessions.ended, suffix)


def end_sessions(sessions: Sessions, caller: str, now_ms: int) -> Sessions:
    """Returns a copy of ``sessions`` in which ``caller`` is signed out everywhere.

    Earlier revocations are dropped once the affected cookies have expired.
    """
    recent = {name: at for name, at in sessions.ended.items() if at > now_ms - SESSION_MS}
    return Sessions(sessions.keys, {**recent, caller: now_ms}, sessions.suffix)


def end_session(
    sessions: Sessions, caller: str, value: str, now_ms: int, *, spares_others: bool
) -> Sessions:
    """Returns a copy of ``sessions`` in which the verified cookie ``value`` is revoked.

    The caller's other sessions end too, unless ``spares_others`` is true and the register has room.
    """
    # The node that issued the cookie may have a faster clock.
    at_ms = max(now_ms, _issued_at_ms(value))
    if spares_others:
        ended = end_sessions(sessions, _session_name(value), at_ms)
        if len(ended.ended) <= ENDED_MAX:
            return ended
    return end_sessions(sessions, caller, max(at_ms, sessions.ended.get(caller, 0)))


def has_ended(sessions: Sessions, caller: str, value: str) -> bool:
    """Returns whether a session has been revoked with ``end_session`` or ``end_sessions``.

    ``value`` is the session's cookie, which must already have been verified.
    """
    ended = sessions.ended
    return _session_name(value) in ended or _issued_at_ms(value) <= ended.get(caller, -inf)


def _session_name(value: str) -> str:
    """Returns a name for a session that can't be a caller's, because it has no slash."""
    # The cookie is decoded first, because several texts decode to the same bytes.
    return sha256(urlsafe_b64decode(value)).hexdigest()[:_SESSION_LETTERS]


def _issued_at_ms(value: str) -> int:
    content = urlsafe_b64decode(value)[:-_SIGNATURE_BYTES]
    return int.from_bytes(content[-_TIME_BYTES:]) - SESSION_MS


def sign(content: bytes, sessions: Sessions, ends_at_ms: int, cookie: str = COOKIE) -> str:
    """Signs ``content``, and returns a cookie value that expires at ``ends_at_ms``.

    ``cookie`` is the cookie's name. The signature covers that name too, so one kind of cookie can't
    be passed off as another.
    """
    content += ends_at_ms.to_bytes(_TIME_BYTES)
    return urlsafe_b64encode(content + _signature(content, sessions.keys[0], cookie)).decode()


def read(value: str, sessions: Sessions, now_ms: int, cookie: str = COOKIE) -> bytes | None:
    """Returns a cookie's content, or None if it has expired or its signature is invalid."""
    try:
        raw = urlsafe_b64decode(value.encode())
    except (Base64Error, ValueError):
        return None
    content, signature = raw[:-_SIGNATURE_BYTES], raw[-_SIGNATURE_BYTES:]
    signed = (_signature(content, key, cookie) for key in sessions.keys)
    if not any(hmac.compare_digest(signature, each) for each in signed):
        return None
    ends_at_ms = int.from_bytes(content[-_TIME_BYTES:])
    return content[:-_TIME_BYTES] if now_ms < ends_at_ms else None


def find_sessions(headers: Headers, sessions: Sessions, now_ms: int) -> dict[str, str]:
    """Returns a request's verified session cookies, keyed by name.

    Signatures and expiry times are checked, but revocation isn't (see ``has_ended``).

    This cluster's cookie name is tried first, followed by the legacy name that all clusters used to
    share. A legacy cookie from another cluster fails verification and is omitted.
    """
    cookies = {name: find_cookie(headers, name) for name in (sessions.cookie, COOKIE)}
    return {
        name: value
        for name, value in cookies.items()
        if value is not None and read(value, sessions, now_ms) is not None
    }


def find_cookie(headers: Headers, cookie_name: str) -> str | None:
    """Returns the value of a request cookie, or None if the cookie is absent.

    The name matches with or without the ``__Host-`` prefix.
    """
    for name, value in headers:
        if name == b"cookie":
            for part in value.decode("latin-1").split(";"):
                cookie, _, content = part.strip().partition("=")
                if cookie in (cookie_name, _SECURE + cookie_name):
                    return content
    return None


def without_cookie(headers: Headers) -> Headers:
    """Strips perdure's cookies from request headers, leaving other cookies intact."""
    kept: Headers = []
    for name, value in headers:
        if name == b"cookie":
            parts = (part.strip() for part in value.split(b";"))
            names = ((part.partition(b"=")[0], part) for part in parts)
            value = b"; ".join(part for name, part in names if not _OWN_NAME.fullmatch(name))
            if not value:
                continue
        kept.append((name, value))
    return kept


def cookie_header(name: str, value: str, *, is_secure: bool) -> tuple[bytes, bytes]:
    """Returns a header that sets the session cookie, or deletes it if ``value`` is empty.

    ``is_secure`` indicates that the page was served over HTTPS.
    """
    return _set_cookie(name, value, SESSION_MS, "Strict", is_secure=is_secure)


def sign_in_cookie(state: str) -> str:
    """Returns the cookie name for a pending sign-in."""
    return f"{SIGN_IN_COOKIE}-{state[:_STATE_LETTERS]}"


def sign_in_cookie_header(state: str, value: str, *, is_secure: bool) -> tuple[bytes, bytes]:
    """Returns a header that sets the cookie for a pending sign-in.

    An empty ``value`` deletes the cookie. ``is_secure`` indicates HTTPS. The browser must send the
    cookie when the identity provider redirects back, which requires ``SameSite=Lax``.
    """
    return _set_cookie(sign_in_cookie(state), value, SIGN_IN_MS, "Lax", is_secure=is_secure)


def _set_cookie(
    name: str, value: str, lasts_ms: int, same_site: str, *, is_secure: bool
) -> tuple[bytes, bytes]:
    prefix, secure = (_SECURE, "; Secure") if is_secure else ("", "")
    seconds = lasts_ms // 1000 if value else 0
    rules = f"Path=/; Max-Age={seconds}; HttpOnly; SameSite={same_site}{secure}"
    return b"set-cookie", f"{prefix}{name}={value}; {rules}".encode()


def _signature(content: bytes, key: SigningKey, cookie: str) -> bytes:
    return hmac.digest(key.secret, cookie.encode() + b"=" + content, sha256)
