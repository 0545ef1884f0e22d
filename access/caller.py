"""A caller's identity, permissions and request limits."""

from collections.abc import Iterable

import msgspec

from perdure.access.evidence import Evidence
from perdure.access.permissions import Grant, Permission


class Limits(msgspec.Struct, frozen=True):
    """A caller's request limits, enforced per node and port. None means unlimited."""

    # The maximum number of requests per second.
    rate: int | None = None
    # The maximum number of concurrent requests.
    at_once: int | None = None


NO_LIMITS = Limits()


class Caller:
    """An authenticated or anonymous client, and the permissions granted to it."""

    __slots__ = ("_everywhere", "_limited", "evidence", "grants", "limits", "name", "permissions")

    def __init__(
        self,
        name: str,
        grants: Iterable[Grant],
        limits: Limits = NO_LIMITS,
        evidence: Evidence | None = None,
    ) -> None:
        # The kind of credentials followed by their name, such as ``key/shop``.
        self.name = name
        self.limits = limits
        # None unless this node has verified the caller's key, token or certificate.
        self.evidence = evidence
        self.grants = tuple(grants)
        self._everywhere = _union(each for each in self.grants if not each.is_limited)
        self._limited = [(each.all_permissions(), each) for each in self.grants if each.is_limited]
        self.permissions = _union(self.grants)
        """All of the caller's permissions, including those restricted to certain targets."""

    def may(
        self,
        permission: Permission,
        service: str | None = None,
        handler: str | None = None,
        key: str | None = None,
    ) -> bool:
        """Returns whether the caller has a permission for the given target.

        None stands for "all". For example, if ``handler`` is None, the permission must cover every
        handler. ``key`` is also None for an unkeyed service.
        """
        return permission in self._everywhere or any(
            permission in permissions and grant.reaches(service, handler, key)
            for permissions, grant in self._limited
        )

    def has_partial_access(self, permission: Permission, service: str) -> bool:
        """Returns whether the caller has a permission for at least part of a service.

        A permission that is restricted to certain handlers or objects is enough.
        """
        return permission in self._everywhere or any(
            permission in permissions and grant.reaches_part(service)
            for permissions, grant in self._limited
        )

    def authenticated(self) -> "Caller":
        """Returns this caller without the grants that anyone could obtain from an open port."""
        grants = () if self.name == ANONYMOUS.name else self.grants
        return Caller(self.name, (each for each in grants if not each.is_anonymous))

    def __repr__(self) -> str:
        return f"Caller({self.name})"


def _union(grants: Iterable[Grant]) -> frozenset[Permission]:
    return frozenset(permission for grant in grants for permission in grant.all_permissions())


EVERYTHING = Grant(rights=tuple(sorted(set(Permission) - {Permission.SPEAK})))
ANONYMOUS = Caller("anonymous", [EVERYTHING])
"""A caller without credentials at an open port."""
UNAUTHENTICATED = Caller("anonymous", ())
"""A caller without credentials on a closed port, limited to health checks and preflights."""
