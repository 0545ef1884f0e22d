"""A caller of a port: its name, and what it may do. Pure."""

from collections.abc import Iterable

import msgspec

from perdure.node.access.permissions import Grant, Permission


class Limits(msgspec.Struct, frozen=True):
    """Limits of what a caller may send to one port of a node. None: there is no limit.

    ``rate``: requests a second. ``at_once``: requests that are open at the same time.
    """

    rate: int | None = None
    at_once: int | None = None


NO_LIMITS = Limits()


class Caller:
    """A caller whose identity is settled, or one without credentials at an open port.

    ``name``: the kind of its credentials and their name, such as ``key/shop``.
    """

    __slots__ = ("_everywhere", "_limited", "grants", "limits", "name", "permissions")

    def __init__(self, name: str, grants: Iterable[Grant], limits: Limits = NO_LIMITS) -> None:
        self.name = name
        self.limits = limits
        self.grants = tuple(grants)
        self._everywhere = _union(each for each in self.grants if not each.is_limited)
        self._limited = [(each.all_permissions(), each) for each in self.grants if each.is_limited]
        self.permissions = _union(self.grants)
        """Those that the caller has for at least some target."""

    def may(
        self,
        permission: Permission,
        service: str | None = None,
        handler: str | None = None,
        key: str | None = None,
    ) -> bool:
        """Returns whether the caller has a right for a target.

        ``service`` None: for all services. ``handler`` None: for all handlers of the service.
        ``key`` None: for all objects, or for a service without keys.
        """
        return permission in self._everywhere or any(
            permission in permissions and grant.reaches(service, handler, key)
            for permissions, grant in self._limited
        )

    def has_partial_access(self, permission: Permission, service: str) -> bool:
        """Returns whether the caller has a right for some handler and object of a service."""
        return permission in self._everywhere or any(
            permission in permissions and grant.reaches_part(service)
            for permissions, grant in self._limited
        )

    def __repr__(self) -> str:
        return f"Caller({self.name})"


def _union(grants: Iterable[Grant]) -> frozenset[Permission]:
    return frozenset(permission for grant in grants for permission in grant.all_permissions())


EVERYTHING = Grant(rights=tuple(sorted(set(Permission) - {Permission.SPEAK})))
ANONYMOUS = Caller("anonymous", [EVERYTHING])
"""A caller without credentials at an open port."""
UNAUTHENTICATED = Caller("anonymous", ())
"""A caller without credentials at a closed port: health checks and preflights are free."""
