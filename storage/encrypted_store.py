"""Client-side encryption for object stores, using AES-256-GCM.

The first key encrypts and any key decrypts, which allows keys to be rotated. An object's name is
authenticated along with its content, so objects can't be swapped. Unencrypted objects, such as
those written before a key was configured, are returned unchanged.
"""

from base64 import b64decode
from collections.abc import Iterator, Sequence
from hashlib import sha256
from pathlib import Path

from perdure.core.entropy import Entropy
from perdure.core.errors import InvalidConfiguration, ObjectStoreRefused, SnapshotDamaged
from perdure.core.text_files import explain_unreadable, read_text
from perdure.storage.object_store import (
    Condition,
    ConditionFailed,
    ListedObject,
    Match,
    ObjectStore,
    StoredObject,
)

_MAGIC = b"\x89perdure-sealed\x01"
_KEY_BYTES = 32
_ID_BYTES = 8
_NONCE_BYTES = 12
_HEAD_BYTES = len(_MAGIC) + _ID_BYTES + _NONCE_BYTES


class SealedStore:
    """An ``ObjectStore`` wrapper that encrypts on write and decrypts on read.

    Without keys, it writes plaintext and refuses to read encrypted objects.
    """

    def __init__(self, store: ObjectStore, keys: Sequence[bytes], entropy: Entropy) -> None:
        self.inner = store
        self._entropy = entropy
        self._keys = {_id_of(key): key for key in keys}

    @property
    def key_id(self) -> str:
        """The id of the key that encrypts new objects, or an empty string if there are no keys."""
        return next(iter(self._keys), b"").hex()

    def over(self, store: ObjectStore) -> "SealedStore":
        """Returns a new ``SealedStore`` that wraps ``store`` and uses the same encryption keys."""
        return SealedStore(store, list(self._keys.values()), self._entropy)

    @property
    def key_ids(self) -> Sequence[str]:
        """The ids of all encryption keys, in the order in which the key file lists them."""
        return [id.hex() for id in self._keys]

    def key_id_of(self, key: str) -> str:
        """Returns the id of the encryption key that was used for the object named ``key``.

        Returns an empty string if the object is unencrypted or doesn't exist.
        """
        stored = self.inner.get(key)
        return _read_key_id(stored.content) if stored is not None else ""

    def reencrypt(self, key: str) -> bool:
        """Re-encrypts the object named ``key`` with the current encryption key, after a rotation.

        Returns True if the object was rewritten. It is left alone unless it uses one of the older
        keys, and a concurrent write or deletion takes precedence. This is meant for small objects.
        """
        stored = self.inner.get(key)
        if stored is None or _read_key_id(stored.content) not in self.key_ids[1:]:
            return False
        try:
            self.put(key, self._open(key, stored.content), Match(stored.etag))
        except ConditionFailed:
            return False
        return True

    def get(self, key: str) -> StoredObject | None:
        """Returns the decrypted object, or None if it doesn't exist.

        Raises:
            ObjectStoreRefused: The object was encrypted with an unknown key.
            SnapshotDamaged: The object failed its integrity check.
        """
        stored = self.inner.get(key)
        if stored is None or not stored.content.startswith(_MAGIC):
            return stored
        return StoredObject(self._open(key, stored.content), stored.etag)

    def put(self, key: str, content: bytes, condition: Condition | None = None) -> str:
        return self.inner.put(key, self._seal(key, content) if self._keys else content, condition)

    def delete(self, key: str) -> None:
        self.inner.delete(key)

    def list(self, prefix: str, after: str = "") -> Iterator[ListedObject]:
        return self.inner.list(prefix, after)

    def _seal(self, name: str, content: bytes) -> bytes:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        id, key = next(iter(self._keys.items()))
        nonce = self._entropy.bits(8 * _NONCE_BYTES).to_bytes(_NONCE_BYTES)
        return b"".join((_MAGIC, id, nonce, AESGCM(key).encrypt(nonce, content, name.encode())))

    def _open(self, name: str, sealed: bytes) -> bytes:
        from cryptography.exceptions import InvalidTag
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        key_id = _read_key_id(sealed)
        key = self._keys.get(bytes.fromhex(key_id))
        if key is None:
            raise ObjectStoreRefused(
                f"{name} is encrypted with a key that this node doesn't have: add the key to the "
                f"file in snapshots.key-file. `perdure snapshots keys` lists it as {key_id}"
            )
        nonce = sealed[_HEAD_BYTES - _NONCE_BYTES : _HEAD_BYTES]
        try:
            return AESGCM(key).decrypt(nonce, memoryview(sealed)[_HEAD_BYTES:], name.encode())
        except (InvalidTag, ValueError) as error:
            raise SnapshotDamaged(f"{name} was changed: it failed the integrity check") from error


def unsealed(store: ObjectStore) -> ObjectStore:
    """Returns a view of a store that neither encrypts nor decrypts."""
    return store.inner if isinstance(store, SealedStore) else store


def read_sealing_keys(path: Path) -> list[bytes]:
    """Reads the encryption keys from the file that ``snapshots.key-file`` names.

    Each line holds one base64-encoded 32-byte key. Blank lines and ``#`` comment lines are ignored.

    Raises:
        InvalidConfiguration: The file is unreadable, is malformed or contains no keys.
    """
    try:
        lines = read_text(path).splitlines()
    except (OSError, ValueError) as error:
        reason = explain_unreadable(error)
        raise InvalidConfiguration(f"snapshots.key-file {path} {reason}") from error
    keys = list[bytes]()
    for number, line in enumerate(lines, start=1):
        text = line.strip()
        if not text or text.startswith("#"):
            continue
        try:
            key = b64decode(text, validate=True)
        except ValueError:
            key = b""
        if len(key) != _KEY_BYTES:
            raise InvalidConfiguration(
                f"snapshots.key-file {path}, line {number}: expected a base64-encoded 32-byte "
                "key, as generated by `openssl rand -base64 32`"
            )
        keys.append(key)
    if not keys:
        raise InvalidConfiguration(
            f"snapshots.key-file {path} contains no key: generate one with `openssl rand -base64 "
            "32`"
        )
    return keys


def _read_key_id(content: bytes) -> str:
    is_sealed = content.startswith(_MAGIC)
    return content[len(_MAGIC) : len(_MAGIC) + _ID_BYTES].hex() if is_sealed else ""


def _id_of(key: bytes) -> bytes:
    """Returns the key id that is stored in the header of encrypted objects."""
    return sha256(b"perdure sealing key " + key).digest()[:_ID_BYTES]
