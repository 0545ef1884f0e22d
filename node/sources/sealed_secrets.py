"""Encrypts the passwords in the cluster rules with a key that no backup contains.

Partitions copy the rules into their logs and tables, and therefore into every backup. The key is
derived from the signing key, which exists only in the rules' register. A restored cluster has a new
one, so it can't read the passwords that it finds in its tables.
"""

import hmac
from base64 import b64decode, b64encode
from collections.abc import Mapping
from typing import TYPE_CHECKING

from msgspec.structs import replace

from perdure.node.ruleset.register import Ruleset
from perdure.node.sources.settings import is_reference, is_secret

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV

_PREFIX = "perdure-sealed:"
# Values are padded to a multiple of this size, which hides a password's length.
_BLOCK_BYTES = 64
_END = b"\x80"


def has_plain_secrets(ruleset: Ruleset) -> bool:
    """Returns whether any connection or subscription has a secret in plain text."""
    groups = [each.properties for each in ruleset.connections.values()]
    groups += (each.options for each in ruleset.subscriptions.values())
    return any(_is_plain(*option) for options in groups for option in options.items())


def seal_secrets(ruleset: Ruleset) -> Ruleset:
    """Returns the rules with every plain-text secret encrypted.

    The encryption is deterministic, so repeating a request doesn't change the rules.
    """
    if not has_plain_secrets(ruleset):
        return ruleset
    cipher = _make_cipher(ruleset.signing_key)

    def seal(options: Mapping[str, str]) -> dict[str, str]:
        return {
            name: _encrypt(value, cipher) if _is_plain(name, value) else value
            for name, value in options.items()
        }

    connections, subscriptions = ruleset.connections.items(), ruleset.subscriptions.items()
    return replace(
        ruleset,
        connections={at: replace(row, properties=seal(row.properties)) for at, row in connections},
        subscriptions={id: replace(row, options=seal(row.options)) for id, row in subscriptions},
    )


def unseal(options: Mapping[str, str], signing_key: bytes) -> dict[str, str]:
    """Returns the options with their secrets decrypted, omitting those that were lost."""
    values = {
        name: _decrypt(value, signing_key) if _is_sealed(name, value) else value
        for name, value in options.items()
    }
    return {name: value for name, value in values.items() if value is not None}


def find_lost(options: Mapping[str, str], signing_key: bytes) -> list[str]:
    """Returns the names of the secrets that were encrypted before a restore."""
    return sorted(options.keys() - unseal(options, signing_key).keys())


def _is_sealed(name: str, value: str) -> bool:
    return is_secret(name) and value.startswith(_PREFIX)


def _is_plain(name: str, value: str) -> bool:
    return is_secret(name) and bool(value) and not (is_reference(value) or _is_sealed(name, value))


def _make_cipher(signing_key: bytes) -> "AESSIV":
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV  # most nodes never need it

    return AESSIV(hmac.digest(signing_key, b"the secrets of sources", "sha512"))


def _encrypt(value: str, cipher: "AESSIV") -> str:
    content = value.encode() + _END
    content += bytes(-len(content) % _BLOCK_BYTES)
    return _PREFIX + b64encode(cipher.encrypt(content, None)).decode()


def _decrypt(value: str, signing_key: bytes) -> str | None:
    from cryptography.exceptions import InvalidTag

    try:
        content = _make_cipher(signing_key).decrypt(b64decode(value.removeprefix(_PREFIX)), None)
    except (InvalidTag, ValueError):
        return None
    return content.rpartition(_END)[0].decode()
