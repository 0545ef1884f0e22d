"""The built-in encryption codec: AES-256-GCM, with key IDs for key rotation.

A payload consists of the ``ENCRYPTED`` prefix, the length of the key ID (1 byte), the key ID, a
salt (12 bytes), a nonce (12 bytes), and the ciphertext with its tag.

Each payload is encrypted with its own derived key: the HMAC-SHA256 of everything before the nonce.
With a single key, random nonces would be safe for only 2**32 payloads. A busy cluster writes that
many in days.
"""

import hmac
import re
from base64 import b64decode
from collections.abc import Mapping

from perdure.core.entropy import SystemEntropy
from perdure.sdk.errors import UndecodablePayload
from perdure.sdk.serialization.payloads import ENCRYPTED, PayloadCodec, has_full_coverage

_KEY_ID = re.compile(r"[\w.-]{1,64}", re.ASCII)
_KEY_BYTES, _SALT_BYTES, _NONCE_BYTES = 32, 12, 12
_ID_AT = len(ENCRYPTED) + 1
_ENTROPY = SystemEntropy()


class AesGcmCodec:
    """Encrypts payloads, errors and streams with AES-256-GCM. Requires the ``encryption`` extra.

        codec = AesGcmCodec({"2026-12": os.environ["PAYLOAD_KEY"]})
        app = App(shop, codec=codec)
        client = Client(url, codec=codec)

    If a worker lacks the key to decrypt a payload, the invocation is paused.
    """

    def __init__(
        self,
        keys: Mapping[str, bytes | str],
        *,
        previous: PayloadCodec | None = None,
        accept_plaintext: bool = True,
        encrypt: bool = True,
    ) -> None:
        """Creates a codec from one or more encryption keys.

        Args:
            keys: The keys by ID, each given as 32 random bytes or as a base64 string. The first key
                is used for encryption, and all of them for decryption.
            previous: The codec that you are migrating from. It decodes all payloads that this class
                didn't encrypt.
            accept_plaintext: Whether to accept unencrypted payloads, such as old data and webhooks.
                With a ``previous`` codec, False has no effect and causes a warning.
            encrypt: If False, new payloads are encoded by ``previous``, or left as plaintext.
                Deploy with False first, so that every process can decrypt before encryption starts.

        Raises:
            ImportError: The ``cryptography`` package isn't installed.
            ValueError: No key was given, a key or its ID is invalid, or the options would make the
                codec reject its own output.
        """
        try:
            from cryptography.exceptions import InvalidTag
            from cryptography.hazmat.primitives.ciphers.aead import AESGCM
        except ModuleNotFoundError:
            raise ImportError(
                "AesGcmCodec needs the package cryptography: pip install 'perdure[encryption]'"
            ) from None
        given: object = keys
        if not isinstance(given, Mapping) or not given:
            raise ValueError('AesGcmCodec needs at least one key with an id, as in {"1": key}')
        if not encrypt and not accept_plaintext and previous is None:
            raise ValueError("encrypt=False writes plaintext, which accept_plaintext=False rejects")
        if not accept_plaintext and previous is not None:
            raise ValueError(
                "accept_plaintext=False would have no effect, because the previous codec decodes "
                "every payload that AesGcmCodec didn't encrypt. Remove previous or accept_plaintext"
            )
        self._cipher, self._invalid_tag = AESGCM, InvalidTag
        self._keys = {id: _read_key(id, key) for id, key in keys.items()}
        self._previous = previous
        self._accepts_plaintext = accept_plaintext
        self._encrypts = encrypt
        self._leaves_plaintext_unchanged = previous is None and type(self) is AesGcmCodec
        self.full_coverage: bool = encrypt or has_full_coverage(previous)

    def encode(self, content: bytes) -> bytes:
        """Encrypts a payload with the first key. See ``PayloadCodec.encode``.

        With ``encrypt=False``, the payload is passed to the ``previous`` codec instead, or returned
        unchanged if there is none.
        """
        if not self._encrypts:
            return content if self._previous is None else self._previous.encode(content)
        id, key = next(iter(self._keys.items()))
        random = _ENTROPY.bits(8 * (_SALT_BYTES + _NONCE_BYTES)).to_bytes(
            _SALT_BYTES + _NONCE_BYTES
        )
        head = ENCRYPTED + bytes([len(id)]) + id.encode() + random[:_SALT_BYTES]
        nonce = random[_SALT_BYTES:]
        cipher = self._cipher(hmac.digest(key, head, "sha256"))
        return head + nonce + cipher.encrypt(nonce, content, None)

    def decode(self, content: bytes) -> bytes:
        """Decrypts a payload. See ``PayloadCodec.decode``.

        A payload that this class didn't encrypt is passed to the ``previous`` codec, or treated as
        plaintext if there is none.

        Raises:
            UndecodablePayload: The key is missing or wrong, or the payload has been modified. Also
                raised for plaintext if ``accept_plaintext`` is False.
        """
        if not content.startswith(ENCRYPTED) or len(content) <= _ID_AT:
            return self._decode_other(content)
        salt_at = _ID_AT + content[_ID_AT - 1]
        nonce_at = salt_at + _SALT_BYTES
        data_at = nonce_at + _NONCE_BYTES
        id = content[_ID_AT:salt_at].decode(errors="replace")
        if id not in self._keys:
            raise UndecodablePayload(
                f"a payload is encrypted with the key {id!r}, but this process has only "
                f"{', '.join(map(repr, self._keys))}. Add the key to AesGcmCodec"
            )
        cipher = self._cipher(hmac.digest(self._keys[id], content[:nonce_at], "sha256"))
        try:
            return cipher.decrypt(content[nonce_at:data_at], content[data_at:], None)
        except (self._invalid_tag, ValueError):
            raise UndecodablePayload(
                f"a payload can't be decrypted with the key {id!r}: it was encrypted with a "
                "different key that has the same id, or it is corrupt. Check the keys of "
                "AesGcmCodec"
            ) from None

    def _decode_other(self, content: bytes) -> bytes:
        if self._previous is not None:
            return self._previous.decode(content)
        if content and not self._accepts_plaintext:
            raise UndecodablePayload(
                "a payload isn't encrypted, and AesGcmCodec has accept_plaintext=False. Configure "
                "the codec in the sender, or set accept_plaintext=True"
            )
        return content


def _read_key(id: str, key: bytes | str) -> bytes:
    if not _KEY_ID.fullmatch(id):
        raise ValueError(
            "a key id must consist of 1 to 64 letters, digits, dots, hyphens or underscores"
        )
    try:
        found = b64decode(key.strip(), validate=True) if isinstance(key, str) else key
    except ValueError:
        found = b""
    if not found or len(found) != _KEY_BYTES:  # an unset environment variable gives None
        raise ValueError(
            f"the key {id!r} must be {_KEY_BYTES} random bytes, raw or base64-encoded. Generate "
            "one with `openssl rand -base64 32`"
        )
    return found
