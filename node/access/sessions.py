"""Sessions of browsers: a signed cookie stands for an API key or a user, for some hours. Pure.

The cookie has the digest of the key, so a session ends with its key. Any node can check it, because
the signing keys are in the register ``access-sessions``. Backups don't have this register.
Another cookie has the state of a sign-in at an issuer.

A browser sends its cookies to all ports of a host. So their names differ by cluster.
"""

import hmac
import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from binascii import Error as Base64Error
from hashlib import sha256

import msgspec

from perdure.core.limits import SESSION_MS, SIGN_IN_MS
from perdure.web.codec_interface import Headers

# The keys that sign session cookies are rotated daily.
SESSION_KEY_MS = 24 * 3_600_000


KEY = "access-sessions"
COOKIE = "perdure"
"""The name goes on with the cluster's suffix."""
_SECURE = "__Host-"
"""Browsers accept names that begin so only over HTTPS, for this very host."""
SIGN_IN_COOKIE = "perdure-sign-in"
"""The name goes on with the sign-in's state: each tab of a browser may have begun one."""
SECRET_BITS = 256
_SUFFIX_LETTERS = 8
_STATE_LETTERS = 16
_OWN_NAME = re.compile(
    rf"({_SECURE})?({COOKIE}(-[0-9a-f]{{{_SUFFIX_LETTERS}}})?"
    rf"|{SIGN_IN_COOKIE}(-[0-9a-f]{{{_STATE_LETTERS}}})?)".encode()
)
_TIME_BYTES = 8
_SIGNATURE_BYTES = 32


class SigningKey(msgspec.Struct, frozen=True):
    """A key that signs cookies for a day, and is accepted as long as they last."""

    secret: bytes
    made_at_ms: int


class Sessions(msgspec.Struct, frozen=True):
    """The register's value: signing keys, the newest one first.

    ``ended``: callers that were signed out, and when. Their older cookies are not valid.
    ``suffix``: of the cookie's name. A register of an earlier release gets one with its next key.
    """

    keys: tuple[SigningKey, ...] = ()
    ended: dict[str, int] = {}
    suffix: str = ""

    @property
    def cookie(self) -> str:
        """The name of the cookie, without what HTTPS adds."""
        return f"{COOKIE}-{self.suffix}" if self.suffix else COOKIE

    def has_current(self, now_ms: int) -> bool:
        """Returns whether the newest key may still sign."""
        return bool(self.keys) and now_ms - self.keys[0].made_at_ms < SESSION_KEY_MS


def renew(sessions: Sessions, secret: int, now_ms: int) -> Sessions:
    """Returns the register with a new signing key, and without those that no cookie needs."""
    new = SigningKey(secret.to_bytes(SECRET_BITS // 8), now_ms)
    needed_since_ms = now_ms - SESSION_KEY_MS - SESSION_MS
    keys = (new, *(key for key in sessions.keys if key.made_at_ms > needed_since_ms))
    suffix = sessions.suffix or sha256(new.secret).hexdigest()[:_SUFFIX_LETTERS]
    return Sessions(keys, sessions.ended, suffix)


def end_sessions(sessions: Sessions, caller: str, now_ms: int) -> Sessions:
    """Returns the register after the sign-out of a caller from all its browsers."""
    recent = {name: at for name, at in sessions.ended.items() if at > now_ms - SESSION_MS}
    return Sessions(sessions.keys, {**recent, caller: now_ms}, sessions.suffix)


def has_ended(sessions: Sessions, caller: str, value: str) -> bool:
    """Returns whether a caller was signed out after a valid cookie had been made."""
    ended_at_ms = sessions.ended.get(caller)
    if ended_at_ms is None:
        return False
    content = urlsafe_b64decode(value)[:-_SIGNATURE_BYTES]
    return int.from_bytes(content[-_TIME_BYTES:]) - SESSION_MS <= ended_at_ms


def sign(content: bytes, sessions: Sessions, ends_at_ms: int, cookie: str = COOKIE) -> str:
    """Returns the value of a cookie. It isn't valid as that of another ``cookie``."""
    content += ends_at_ms.to_bytes(_TIME_BYTES)
    return urlsafe_b64encode(content + _signature(content, sessions.keys[0], cookie)).decode()


def read(value: str, sessions: Sessions, now_ms: int, cookie: str = COOKIE) -> bytes | None:
    """Returns the content of a cookie; None if it has expired or wasn't signed here."""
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
    """Returns the valid cookies of a request by name, the present name first.

    Earlier releases set cookies without a suffix, which may also be those of another cluster.
    """
    cookies = {name: find_cookie(headers, name) for name in (sessions.cookie, COOKIE)}
    return {
        name: value
        for name, value in cookies.items()
        if value is not None and read(value, sessions, now_ms) is not None
    }


def find_cookie(headers: Headers, cookie_name: str) -> str | None:
    """Returns the value of a cookie of a request."""
    for name, value in headers:
        if name == b"cookie":
            for part in value.decode("latin-1").split(";"):
                cookie, _, content = part.strip().partition("=")
                if cookie in (cookie_name, _SECURE + cookie_name):
                    return content
    return None


def without_cookie(headers: Headers) -> Headers:
    """Returns the headers of a request without the cookie, and with all others."""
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
    """Returns the header that sets the cookie ``name``; an empty ``value`` removes it.

    ``is_secure``: the page came over HTTPS.
    """
    return _set_cookie(name, value, SESSION_MS, "Strict", is_secure=is_secure)


def sign_in_cookie(state: str) -> str:
    """Returns the name of the cookie for a sign-in that has begun."""
    return f"{SIGN_IN_COOKIE}-{state[:_STATE_LETTERS]}"


def sign_in_cookie_header(state: str, value: str, *, is_secure: bool) -> tuple[bytes, bytes]:
    """Returns the header for the state of a sign-in, as ``cookie_header``.

    The browser also sends this cookie when the page of the issuer leads back to the node.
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
