"""Request signing, which lets services verify that a request came from a trusted node.

Each request carries a short-lived JSON Web Token (EdDSA) for its path. An SDK that is configured
with the public key rejects requests without a valid token. The cryptography libraries are imported
only when a key is configured, read or created.
"""

from collections import OrderedDict
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import unquote

import msgspec

from perdure.core.clock import Clock
from perdure.core.errors import InvalidConfiguration
from perdure.core.limits import IDENTITY_LEEWAY_S, IDENTITY_TOKEN_REUSED_S
from perdure.core.text_files import read_utf8
from perdure.web.codec_interface import Headers

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

# The size of the token cache, which needs one entry per handler and per frequently called object.
IDENTITY_TOKENS_MAX = 4_096


SERVICE_KEY_HEADER = b"x-restate-service-key"
_SCHEME_HEADER = b"x-restate-signature-scheme"
_TOKEN_HEADER = b"x-restate-jwt-v1"
_SCHEME = (_SCHEME_HEADER, b"v1")
_IDENTITY_HEADERS = frozenset({_SCHEME_HEADER, _TOKEN_HEADER})
_PUBLIC_PREFIX = "publickeyv1_"
_BASE58 = "123456789ABCDEFGHJKLMNPQRSTUVWXYZabcdefghijkmnopqrstuvwxyz"
_INSTALL = (
    "signing requests requires the cryptography and pyjwt packages: pip install 'perdure[server]'"
)


class SigningKey(msgspec.Struct, frozen=True):
    """A private key, and its public key in the format that SDKs expect (``publickeyv1_…``)."""

    private: "Ed25519PrivateKey"
    public_form: str


class RequestIdentity:
    """Signs the node's requests to services by adding a JSON Web Token to their headers.

    A token covers one path and object key, and expires after ``IDENTITY_LEEWAY_S``. Signing is
    slow, so tokens are cached for part of their lifetime.
    """

    def __init__(self, key: SigningKey, clock: Clock) -> None:
        self.public_form = key.public_form
        self._clock = clock
        self._encode = _encoder(key)
        self._tokens: OrderedDict[tuple[str, str | None], tuple[int, bytes]] = OrderedDict()

    def signed(self, path: str, headers: Headers) -> Headers:
        """Returns a copy of ``headers`` with the signature headers added.

        ``path`` is the protocol path, such as ``/discover`` or ``/invoke/S/h``, without the
        deployment's URL prefix. The token's subject is taken from the object key header.
        """
        subject = next((value for name, value in headers if name == SERVICE_KEY_HEADER), None)
        token = self._token(path, None if subject is None else unquote(subject.decode()))
        kept = [field for field in headers if field[0] not in _IDENTITY_HEADERS]
        return [*kept, _SCHEME, (_TOKEN_HEADER, token)]

    def __len__(self) -> int:
        """Returns the number of tokens in the cache."""
        return len(self._tokens)

    def _token(self, path: str, subject: str | None) -> bytes:
        now_s = self._clock.now_ms() // 1000
        known = self._tokens.get((path, subject))
        if known is not None and 0 <= now_s - known[0] < IDENTITY_TOKEN_REUSED_S:
            return known[1]
        claims: dict[str, object] = {
            "aud": path,
            "exp": now_s + IDENTITY_LEEWAY_S,
            "iat": now_s,
            "nbf": now_s - IDENTITY_LEEWAY_S,
        }
        if subject is not None:
            claims["sub"] = subject
        token = self._encode(claims)
        self._tokens[path, subject] = (now_s, token)
        self._tokens.move_to_end((path, subject))
        if len(self._tokens) > IDENTITY_TOKENS_MAX:
            self._tokens.popitem(last=False)
        return token


def read_signing_key(path: Path) -> SigningKey:
    """Reads an Ed25519 private key from a PEM file (PKCS#8).

    Raises:
        InvalidConfiguration: The file can't be read, or contains something else.
    """
    try:
        pem = read_utf8(path)
    except OSError as error:
        raise InvalidConfiguration(
            f"the identity key {path} can't be read ({error.strerror or error}): create one with "
            "`perdure identity create`"
        ) from error
    except ValueError as error:
        raise InvalidConfiguration(f"the identity key {path} {error}") from error
    try:
        from cryptography.exceptions import UnsupportedAlgorithm
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
        from cryptography.hazmat.primitives.serialization import load_pem_private_key
    except ImportError as error:
        raise InvalidConfiguration(_INSTALL) from error
    try:
        key = load_pem_private_key(pem, None)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        # The library's message may quote the file, which may contain a secret.
        raise InvalidConfiguration(
            f"{path} is not an identity key: expected an unencrypted private key in PEM format, "
            "as written by `perdure identity create`"
        ) from error
    if not isinstance(key, Ed25519PrivateKey):
        raise InvalidConfiguration(
            f"{path} contains the wrong type of key: identity keys must be Ed25519; create one "
            "with `perdure identity create`"
        )
    return _signing_key(key)


def create_signing_key() -> tuple[SigningKey, bytes]:
    """Generates an Ed25519 key pair, and returns it along with the PEM-encoded private key.

    Raises:
        InvalidConfiguration: The cryptography libraries aren't installed.
    """
    try:
        from cryptography.hazmat.primitives import serialization
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
    except ImportError as error:
        raise InvalidConfiguration(_INSTALL) from error
    key = Ed25519PrivateKey.generate()
    pem = key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
    return _signing_key(key), pem


def _signing_key(key: "Ed25519PrivateKey") -> SigningKey:
    return SigningKey(key, f"{_PUBLIC_PREFIX}{_base58(key.public_key().public_bytes_raw())}")


def _encoder(key: SigningKey) -> Callable[[dict[str, object]], bytes]:
    try:
        import jwt
    except ImportError as error:
        raise InvalidConfiguration(_INSTALL) from error

    def encode(claims: dict[str, object]) -> bytes:
        fields = {"kid": key.public_form}
        return jwt.encode(claims, key.private, algorithm="EdDSA", headers=fields).encode()

    return encode


def _base58(data: bytes) -> str:
    number = int.from_bytes(data)
    digits = ""
    while number:
        number, digit = divmod(number, 58)
        digits = _BASE58[digit] + digits
    leading_zeros = len(data) - len(data.lstrip(b"\0"))
    return _BASE58[0] * leading_zeros + digits
