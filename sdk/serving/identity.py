"""Request identity: verifies that requests to an endpoint were signed by a trusted server."""

from collections.abc import Callable, Sequence
from typing import Any

_SCHEME, _TOKEN = b"x-restate-signature-scheme", b"x-restate-jwt-v1"
_PREFIX = "publickeyv1_"
_BASE58 = "123456789ABCDEFGHJKLMNPQRSTUVWXYZabcdefghijkmnopqrstuvwxyz"
_KEY_BYTES = 32
_INSTALL = "identity keys require extra packages: pip install 'perdure[identity]'"


class RequestVerifier:
    """Verifies the signed JWT that a server attaches to each request.

    ``keys`` are the public keys of the trusted servers, as printed by ``perdure identity create``.
    """

    def __init__(self, keys: Sequence[str]) -> None:
        try:
            from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
        except ImportError as error:
            raise ImportError(_INSTALL) from error
        self._keys = {key: Ed25519PublicKey.from_public_bytes(_read_key(key)) for key in keys}

    def find_problem(self, path: str, header: Callable[[bytes], bytes | None]) -> str | None:
        """Returns the reason to reject a request, or None if its signature is valid.

        ``path`` is the protocol's path, without any mount prefix: /discover or
        /invoke/Service/handler.
        """
        try:
            import jwt
        except ImportError as error:
            raise ImportError(_INSTALL) from error
        token = header(_TOKEN)
        if header(_SCHEME) != b"v1" or token is None:
            return "the request is not signed"
        try:
            key: Any = self._keys.get(str(jwt.get_unverified_header(token).get("kid")))
            if key is None:
                return "the request is signed with an unknown key"
            required: Any = {"require": ["aud", "exp", "iat", "nbf"]}
            jwt.decode(token, key, algorithms=["EdDSA"], audience=path, options=required)
        except jwt.PyJWTError as error:
            return f"the signature is invalid: {error}"
        return None


def _read_key(text: str) -> bytes:
    if not text.startswith(_PREFIX):
        raise ValueError(f"{text!r} is not a valid identity key: it must start with {_PREFIX}")
    number = 0
    for letter in text.removeprefix(_PREFIX):
        if letter not in _BASE58:
            raise ValueError(
                f"{text!r} is not a valid identity key: {letter!r} is not a base58 character"
            )
        number = number * 58 + _BASE58.index(letter)
    if number.bit_length() > 8 * _KEY_BYTES:
        raise ValueError(f"{text!r} is not a valid identity key: it is too long")
    return number.to_bytes(_KEY_BYTES)
