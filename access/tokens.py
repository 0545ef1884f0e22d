"""JSON Web Token verification: signature, issuer, audience and validity period.

Until its signature has been verified, a token's content is used only to find the signing key. pyjwt
is imported lazily, when the first key is loaded.
"""

from base64 import urlsafe_b64decode
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, cast

import msgspec

from perdure.core.errors import CredentialsRefused

if TYPE_CHECKING:
    from jwt import PyJWK

# The tolerated clock skew between an issuer and this node.
TOKEN_LEEWAY_S = 60
# Maximum number of signing keys per issuer.
ISSUER_KEYS_MAX = 64


Claims = Mapping[str, Any]

# The kind of key and the curve that each allowed algorithm needs.
_KEYS_FOR = {
    "RS256": ("RSA", None),
    "PS256": ("RSA", None),
    "ES256": ("EC", "P-256"),
    "ES384": ("EC", "P-384"),
    "EdDSA": ("OKP", "Ed25519"),
}
_RSA_BITS_MIN = 2048
_TIME_MAX = 2**40  # seconds: thousands of years


class UnknownKey(Exception):
    """Raised when a token's signing key can't be identified among the issuer's cached keys."""


class KeySet:
    """The public keys of an issuer."""

    def __init__(self, keys: Iterable[Mapping[str, Any]]) -> None:
        self._keys = [key for key in keys if _is_usable(key)][:ISSUER_KEYS_MAX]
        self._loaded: dict[tuple[int, str], PyJWK] = {}

    def __len__(self) -> int:
        return len(self._keys)

    def find(self, key_id: object, algorithm: str) -> "PyJWK":
        """Returns the key with the given ID and algorithm. If ``key_id`` is None, any ID matches.

        Raises:
            UnknownKey: No key matches, or several do.
            CredentialsRefused: The matching key is malformed or too short.
        """
        fitting = [
            number
            for number, key in enumerate(self._keys)
            if (key_id is None or key.get("kid") == key_id) and _fits(key, algorithm)
        ]
        if len(fitting) != 1:
            raise UnknownKey
        chosen = (fitting[0], algorithm)
        if chosen not in self._loaded:
            self._loaded[chosen] = _load(self._keys[fitting[0]], algorithm)
        return self._loaded[chosen]


class UnverifiedToken(msgspec.Struct, frozen=True):
    """A parsed token whose signature has not been verified. Its content is untrusted."""

    algorithm: str
    key_id: object
    issuer: str
    claims: Claims


def read_key_set(document: bytes) -> KeySet:
    """Parses a JSON Web Key Set.

    Raises:
        ValueError: The document is malformed or contains no usable keys.
    """
    content = read_json(document)
    keys = cast("dict[str, Any]", content).get("keys") if isinstance(content, dict) else None
    if not isinstance(keys, list):
        raise ValueError("it is not a JSON Web Key Set")
    key_set = KeySet(each for each in keys if isinstance(each, dict))
    if not len(key_set):
        raise ValueError(f"it has no keys for signatures with {', '.join(_KEYS_FOR)}")
    return key_set


def read_unchecked(token: str) -> UnverifiedToken:
    """Parses a token without verifying its signature.

    Raises:
        CredentialsRefused: The token is malformed or uses an unsupported algorithm.
    """
    parts = token.split(".")
    if len(parts) != 3:
        raise CredentialsRefused("this bearer token is neither an API key nor a JSON Web Token")
    try:
        header, claims = (_decode(part) for part in parts[:2])
    except ValueError as error:
        raise CredentialsRefused(f"this token is incomplete: {error}") from None
    algorithm, issuer = header.get("alg"), claims.get("iss")
    if not isinstance(algorithm, str) or algorithm not in _KEYS_FOR:
        raise CredentialsRefused(
            f"this token uses an unsupported algorithm: use {', '.join(_KEYS_FOR)}"
        )
    if "crit" in header:
        raise CredentialsRefused("this token has a `crit` header, which is not supported")
    if not isinstance(issuer, str):
        raise CredentialsRefused("this token doesn't specify an issuer")
    return UnverifiedToken(algorithm, header.get("kid"), issuer, claims)


def check_token(token: str, unchecked: UnverifiedToken, keys: KeySet) -> Claims:
    """Verifies a token's signature, and returns its claims for ``check_claims`` to validate.

    Raises:
        CredentialsRefused: The signature is invalid, or the signing key is unusable.
        UnknownKey: The signing key is not in ``keys``.
    """
    from jwt.api_jws import PyJWS
    from jwt.exceptions import PyJWTError

    key = keys.find(unchecked.key_id, unchecked.algorithm)
    try:
        payload = PyJWS().decode(token, key, algorithms=[unchecked.algorithm])
    except PyJWTError as error:
        raise CredentialsRefused("this token has an invalid signature") from error
    return cast(Claims, read_json(payload))


def check_claims(claims: Claims, issuer: str, audience: str, now_s: float) -> None:
    """Validates a token's issuer, audience and validity period.

    Raises:
        CredentialsRefused: One of these claims is missing or not acceptable.
    """
    if claims.get("iss") != issuer:
        raise CredentialsRefused("this token is from a different issuer")
    named = claims.get("aud")
    if audience != named and not (isinstance(named, list) and audience in named):
        raise CredentialsRefused(f"this token is not intended for the audience {audience!r}")
    expires, begins, issued = (_time(claims, name) for name in ("exp", "nbf", "iat"))
    if expires is None:
        raise CredentialsRefused("this token never expires: the issuer must set `exp`")
    if now_s >= expires + TOKEN_LEEWAY_S:
        raise CredentialsRefused("this token has expired: get a new one")
    if max(begins or 0, issued or 0) > now_s + TOKEN_LEEWAY_S:
        raise CredentialsRefused(
            "this token isn't valid yet: check that the clocks of the issuer and this node agree"
        )


def is_older(token: UnverifiedToken, time_s: float) -> bool:
    """Returns whether a token claims to have been issued before ``time_s``.

    The difference must exceed the tolerated clock skew. Returns False if there is no ``iat`` claim.
    """
    issued = token.claims.get("iat")
    return isinstance(issued, int | float) and issued + TOKEN_LEEWAY_S < time_s


def _time(claims: Claims, name: str) -> float | None:
    timestamp = claims.get(name)
    if timestamp is None:
        return None
    is_number = isinstance(timestamp, int | float) and not isinstance(timestamp, bool)
    if not is_number or not 0 <= timestamp < _TIME_MAX:  # also rejects NaN
        raise CredentialsRefused(f"this token has no valid `{name}`")
    return float(timestamp)


def _decode(part: str) -> dict[str, Any]:
    decoded = read_json(urlsafe_b64decode(part + "=" * (-len(part) % 4)))
    if not isinstance(decoded, dict):
        raise ValueError("its header or payload is not a JSON object")
    return cast("dict[str, Any]", decoded)


def read_json(content: bytes) -> object:
    """Decodes JSON strictly.

    Unlike the standard library, this rejects NaN. A token with an expiry time of NaN would never
    appear to have expired.

    Raises:
        ValueError: The JSON is malformed or nested too deeply.
    """
    try:
        return cast(object, msgspec.json.decode(content))
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(f"it isn't valid JSON: {error}") from error


def _is_usable(key: Mapping[str, Any]) -> bool:
    return key.get("use", "sig") == "sig" and any(_fits(key, name) for name in _KEYS_FOR)


def _fits(key: Mapping[str, Any], algorithm: str) -> bool:
    kind, curve = _KEYS_FOR[algorithm]
    is_same = key.get("kty") == kind and (curve is None or key.get("crv") == curve)
    return is_same and key.get("alg", algorithm) == algorithm


def _load(key: Mapping[str, Any], algorithm: str) -> "PyJWK":
    from jwt import PyJWK
    from jwt.exceptions import PyJWTError

    try:
        loaded = PyJWK(dict(key), algorithm)
    except PyJWTError as error:
        raise CredentialsRefused("the issuer's key for this token can't be used") from error
    bits = getattr(loaded.key, "key_size", _RSA_BITS_MIN)
    if key.get("kty") == "RSA" and bits < _RSA_BITS_MIN:
        raise CredentialsRefused(f"the issuer's key for this token has only {bits} bits")
    return loaded
