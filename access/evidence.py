"""What a node remembers of verified credentials, so that it can tell when they stop being valid.

Evidence contains no secret, and can't be used to authenticate a request.
"""

from collections.abc import Mapping
from typing import Any

import msgspec


class KeyEvidence(msgspec.Struct, frozen=True, tag="key"):
    """The digest of one of an API key's secrets."""

    digest: bytes


class TokenEvidence(msgspec.Struct, frozen=True, tag="token"):
    """A token's claims, and the issuer and key that signed it."""

    issuer_name: str
    algorithm: str
    key_id: Any
    claims: Mapping[str, Any]


class CertificateEvidence(msgspec.Struct, frozen=True, tag="certificate"):
    """A client certificate's names, and its expiry date as the ``ssl`` module formats it."""

    names: dict[str, list[str]]
    not_after: str


Evidence = KeyEvidence | TokenEvidence | CertificateEvidence
