"""Webhook signatures: Standard Webhooks, Stripe, GitHub, Durable Streams and plain HMAC.

A signature covers the exact bytes of the body. Several secrets can be valid at once, to allow
rotation. Signatures are compared in constant time, and in encoded form, because different base64
strings can decode to the same bytes.
"""

import hashlib
import hmac
from base64 import b64decode, b64encode, urlsafe_b64encode
from binascii import Error as Base64Error
from collections.abc import Iterable, Mapping, Sequence
from enum import StrEnum

import msgspec

from perdure.core.limits import WEBHOOK_AGE_MS_MAX

_PUBLIC_KEY = "whpk_"
_SECRET = "whsec_"


class Scheme(StrEnum):
    """The scheme that a sender uses to sign webhooks."""

    STANDARD = "standard"
    STRIPE = "stripe"
    GITHUB = "github"
    HMAC = "hmac"
    NONE = "none"


class Digest(StrEnum):
    """The hash function for the `hmac` scheme."""

    SHA1 = "sha1"
    SHA256 = "sha256"
    SHA512 = "sha512"


class Encoding(StrEnum):
    """The encoding of a signature in its header."""

    HEX = "hex"
    BASE64 = "base64"


class Verification(msgspec.Struct, frozen=True, omit_defaults=True):
    """Settings for verifying signatures. Fields other than ``scheme`` apply only to plain HMAC."""

    scheme: Scheme
    # The name of the signature header. Its value may have a prefix such as ``sha256=``.
    header: str = ""
    digest: Digest = Digest.SHA256
    encoding: Encoding = Encoding.HEX


class WrongSignature(Exception):
    """A webhook's signature is missing, invalid or expired."""


class SigningKey:
    """Signs Durable Streams webhooks with Ed25519, and issues tokens to stream consumers.

    The signing key and the token key are both derived from ``secret``, which must be the same on
    all nodes.
    """

    def __init__(self, secret: bytes) -> None:
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

        self._token_key = _hmac(secret, b"stream-tokens", "sha256")
        seed = _hmac(secret, b"stream-webhooks", "sha256")
        self._private_key = Ed25519PrivateKey.from_private_bytes(seed)
        public = self._private_key.public_key().public_bytes_raw()
        self._jwk = {"crv": "Ed25519", "kty": "OKP", "x": _base64url(public)}
        thumbprint = msgspec.json.encode(self._jwk, order="sorted")  # RFC 7638
        self.id = f"ds_{_base64url(hashlib.sha256(thumbprint).digest())}"

    def jwks(self) -> bytes:
        """Returns the public key as a JSON Web Key Set."""
        key = {**self._jwk, "kid": self.id, "use": "sig", "alg": "EdDSA"}
        return msgspec.json.encode({"keys": [key]})

    def sign(self, timestamp: int, body: bytes) -> str:
        """Signs a timestamp and body, and returns the ``webhook-signature`` header value."""
        signature = self._private_key.sign(f"{timestamp}.".encode() + body)
        return f"t={timestamp},kid={self.id},ed25519={_base64url(signature)}"

    def token(self, *parts: str) -> str:
        """Returns an unforgeable token (an HMAC) for the given strings.

        A stream consumer presents this token to prove that it was granted a particular lease.
        """
        return _base64url(_hmac(self._token_key, "\n".join(parts).encode(), "sha256"))


def sign(secrets: Iterable[str], message_id: str, timestamp: int, body: bytes) -> str:
    """Returns a Standard Webhooks ``webhook-signature`` value, with one signature per secret.

    Raises:
        ValueError: A secret is malformed.
    """
    content = _standard_content(message_id, str(timestamp), body)
    signatures = (_hmac(decode_secret(secret), content, "sha256") for secret in secrets)
    return " ".join(f"v1,{b64encode(signature).decode()}" for signature in signatures)


def decode_secret(secret: str) -> bytes:
    """Decodes a Standard Webhooks secret, which is base64 with an optional ``whsec_`` prefix.

    Raises:
        ValueError: The secret is not valid base64.
    """
    try:
        return b64decode(secret.removeprefix(_SECRET), validate=True)
    except Base64Error as error:
        raise ValueError(
            "the secret isn't base64, which Standard Webhooks requires: generate one with `echo "
            "whsec_$(openssl rand -base64 32)`"
        ) from error


def verify(
    verification: Verification,
    headers: Mapping[str, str],
    body: bytes,
    secrets: Sequence[str],
    now_ms: int,
) -> str | None:
    """Verifies a webhook, and returns the sender's delivery ID if there is one.

    Header names must be lowercase.

    Raises:
        WrongSignature: Verification failed.
        ValueError: A secret is malformed.
    """
    match verification.scheme:
        case Scheme.STANDARD:
            return _verify_standard(headers, body, secrets, now_ms)
        case Scheme.STRIPE:
            return _verify_stripe(headers, body, secrets, now_ms)
        case Scheme.GITHUB:
            header = _header(headers, "x-hub-signature-256")
            _compare([_without(Digest.SHA256, header)], secrets, body, Digest.SHA256, Encoding.HEX)
            return headers.get("x-github-delivery")
        case Scheme.HMAC:
            digest = verification.digest
            header = _without(digest, _header(headers, verification.header))
            _compare([header], secrets, body, digest, verification.encoding)
            return None
        case Scheme.NONE:
            return headers.get("webhook-id", headers.get("svix-id"))


def _verify_standard(
    headers: Mapping[str, str], body: bytes, secrets: Sequence[str], now_ms: int
) -> str:
    # Svix, on which the standard is based, uses a different header prefix.
    brand = "svix" if "webhook-id" not in headers and "svix-id" in headers else "webhook"
    message_id = _header(headers, f"{brand}-id")
    timestamp = _header(headers, f"{brand}-timestamp")
    _check_age(timestamp, now_ms)
    content = _standard_content(message_id, timestamp, body)
    signatures = [each.partition(",") for each in _header(headers, f"{brand}-signature").split(" ")]
    is_valid = False
    for secret in secrets:
        if secret.startswith(_PUBLIC_KEY):
            candidates = [text for version, _, text in signatures if version == "v1a"]
            is_valid |= _is_signed(secret.removeprefix(_PUBLIC_KEY), candidates, content)
            continue
        expected = b64encode(_hmac(decode_secret(secret), content, "sha256"))
        for version, _, text in signatures:
            is_valid |= version == "v1" and hmac.compare_digest(expected, text.encode())
    if not is_valid:
        raise WrongSignature(f"no signature in {brand}-signature matches")
    return message_id


def _verify_stripe(
    headers: Mapping[str, str], body: bytes, secrets: Sequence[str], now_ms: int
) -> str | None:
    header = _header(headers, "stripe-signature")
    parts = [each.strip().partition("=") for each in header.split(",")]
    timestamp = next((value for name, _, value in parts if name == "t"), "")
    _check_age(timestamp, now_ms)
    signatures = [value for name, _, value in parts if name == "v1"]
    content = f"{timestamp}.".encode() + body
    _compare(signatures, secrets, content, Digest.SHA256, Encoding.HEX)
    try:
        event = msgspec.json.decode(body, type=_StripeEvent)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None
    return event.id or None


class _StripeEvent(msgspec.Struct):
    id: str = ""


def _compare(
    signatures: Sequence[str],
    secrets: Sequence[str],
    content: bytes,
    digest: Digest,
    encoding: Encoding,
) -> None:
    is_valid = False
    for secret in secrets:
        code = _hmac(secret.encode(), content, digest.value)
        expected = code.hex().encode() if encoding is Encoding.HEX else b64encode(code)
        for text in signatures:
            normalized = text.lower() if encoding is Encoding.HEX else text
            is_valid |= hmac.compare_digest(expected, normalized.encode())
    if not is_valid:
        raise WrongSignature("the signature doesn't match the body")


def _without(digest: Digest, header: str) -> str:
    """Strips an optional prefix such as ``sha256=`` from a signature."""
    name, _, rest = header.partition("=")
    return rest if name.lower() == digest.value else header


def _check_age(timestamp: str, now_ms: int) -> None:
    """Raises ``WrongSignature`` unless the signed timestamp is recent, to prevent replays."""
    if not (timestamp.isascii() and timestamp.isdigit() and len(timestamp) < 16):
        raise WrongSignature("the signed timestamp is missing or is not a number of seconds")
    age_ms = now_ms - int(timestamp) * 1000
    if abs(age_ms) > WEBHOOK_AGE_MS_MAX:
        side = "old" if age_ms > 0 else "far in the future"
        raise WrongSignature(f"the signed timestamp is too {side}: check the clocks")


def _header(headers: Mapping[str, str], name: str) -> str:
    header = headers.get(name, "").strip()
    if not header:
        raise WrongSignature(f"the header {name} is missing")
    return header


def _standard_content(message_id: str, timestamp: str, body: bytes) -> bytes:
    return f"{message_id}.{timestamp}.".encode() + body


def _hmac(key: bytes, content: bytes, digest: str) -> bytes:
    return hmac.new(key, content, getattr(hashlib, digest)).digest()


def _is_signed(public_key: str, signatures: list[str], content: bytes) -> bool:
    """Returns whether any of the given Ed25519 signatures is valid for ``content``."""
    from cryptography.exceptions import InvalidSignature
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

    key = Ed25519PublicKey.from_public_bytes(decode_secret(public_key))
    for text in signatures:
        try:
            signature = b64decode(text, validate=True)
            key.verify(signature, content)
        except (InvalidSignature, ValueError):
            continue
        return b64encode(signature) == text.encode()
    return False


def _base64url(data: bytes) -> str:
    return urlsafe_b64encode(data).rstrip(b"=").decode()
