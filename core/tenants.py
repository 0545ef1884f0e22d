"""Tenants, which keep the idempotency keys and unique keys of a service's callers apart.

A service declares which context variables identify a tenant, and a call carries their values in
headers. Clients, nodes and replicas must all derive the same IDs from these, so the derivation can
never change.
"""

from collections.abc import Iterable
from hashlib import blake2b
from typing import Self
from urllib.parse import unquote

import msgspec

from perdure.core.ids import InvocationId

CONTEXT_PREFIX = "x-perdure-context-"
"""The prefix of the headers that carry context variables."""
TENANT_METADATA = "perdure.tenant"
"""The metadata key of a service's tenant variables: a JSON object from header to default value."""

Values = tuple[tuple[str, str], ...]
"""The headers of some context variables, each with a decoded value, in sorted order."""

_UUID_BYTES = 16


class Tenant(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The tenant on whose behalf a request is made.

    Attributes:
        variables: The variables that identify a tenant, with their defaults.
        context: All context variables of the request.
    """

    variables: Values
    context: Values

    @classmethod
    def of(cls, variables: Values, headers: Iterable[tuple[str, str]]) -> Self:
        """Reads the tenant from a request's headers."""
        context = {
            name.lower(): unquote(text)
            for name, text in headers
            if name.lower().startswith(CONTEXT_PREFIX)
        }
        return cls(variables, tuple(sorted(context.items())))

    @property
    def values(self) -> Values:
        """The values that identify the tenant. A default counts as unset, as in a handler."""
        defaults = dict(self.variables)
        return tuple(
            (name, value) for name, value in self.context if defaults.get(name, value) != value
        )

    def own_id(self, plain: InvocationId) -> InvocationId:
        """Returns the ID of the tenant's call, given the ID that its idempotency key has alone.

        If keys are separated, the ID changes even without a value, because an older call of any
        tenant may have the plain ID.
        """
        return tenant_id(plain, self.values) if self.variables else plain


def tenant_digest(digest: bytes, values: Values) -> bytes:
    """Returns a tenant's version of a digest. Applying this twice restores the original."""
    mask = blake2b(msgspec.msgpack.encode(values), digest_size=len(digest)).digest()
    return (int.from_bytes(digest) ^ int.from_bytes(mask)).to_bytes(len(digest))


def tenant_id(id: InvocationId, values: Values) -> InvocationId:
    """Returns a tenant's version of an ID, in the same partition. See ``tenant_digest``."""
    return InvocationId(id[:-_UUID_BYTES] + tenant_digest(id[-_UUID_BYTES:], values))
