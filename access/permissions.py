"""Role-based access control: permissions, roles and grants.

A grant consists of a role, individual permissions or both. It can be restricted to certain
services, handlers and object keys.
"""

from collections.abc import Iterable
from enum import StrEnum
from typing import TypeVar

import msgspec

from perdure.core.limits import GRANT_PATTERNS_MAX

W = TypeVar("W", bound=StrEnum)

_WILDCARD = "*"


class Permission(StrEnum):
    """Authorization for one kind of request. See docs/security.md for the full table."""

    CALL = "call"
    COMPLETE = "complete"
    LOOK = "look"
    READ = "read"
    INSPECT = "inspect"
    ACT = "act"
    EDIT = "edit"
    DEPLOY = "deploy"
    CONNECT = "connect"
    RUN = "run"
    OWN = "own"
    SPEAK = "speak"


class PublicAccess(StrEnum):
    """Sentinel values for requests that don't require a specific ``Permission``."""

    # No authentication is required.
    FREE = "free"
    # Any authenticated caller is allowed.
    ANY_CALLER = "any-caller"


class Role(StrEnum):
    """A named set of permissions."""

    CALLER = "caller"
    COMPLETER = "completer"
    VIEWER = "viewer"
    SERVICE = "service"
    DEPLOYER = "deployer"
    OPERATOR = "operator"
    ADMIN = "admin"


UNLIMITED_ONLY = frozenset({Permission.RUN, Permission.OWN, Permission.SPEAK})
"""Cluster-wide permissions, which a restricted grant never includes."""

ROLE_PERMISSIONS: dict[Role, frozenset[Permission]] = {
    Role.CALLER: frozenset({Permission.CALL, Permission.COMPLETE}),
    Role.COMPLETER: frozenset({Permission.COMPLETE}),
    Role.VIEWER: frozenset({Permission.LOOK}),
    Role.SERVICE: frozenset({Permission.CONNECT}),
    Role.DEPLOYER: frozenset({Permission.LOOK, Permission.DEPLOY, Permission.CONNECT}),
    Role.OPERATOR: frozenset(Permission)
    - {Permission.INSPECT, Permission.DEPLOY, Permission.CONNECT, Permission.OWN, Permission.SPEAK},
    Role.ADMIN: frozenset(Permission) - {Permission.SPEAK},
}


class Grant(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A set of permissions and the targets that they are restricted to.

    ``services`` and ``handlers`` contain names, which may end in ``*``. ``keys`` contains prefixes
    of object keys. An empty list means unrestricted.
    """

    role: Role | None = None
    rights: tuple[Permission, ...] = ()
    services: tuple[str, ...] = ()
    handlers: tuple[str, ...] = ()
    keys: tuple[str, ...] = ()
    # True if the grant was issued without credentials on an open port, or by the holder of such a
    # grant. Anyone could have obtained it, so it doesn't count as authentication for inspections.
    is_anonymous: bool = False

    @property
    def is_limited(self) -> bool:
        return bool(self.services or self.handlers or self.keys)

    def all_permissions(self) -> frozenset[Permission]:
        """Returns the role's permissions together with the individually granted ones.

        If the grant is restricted to certain services, handlers or keys, cluster-wide permissions
        (``UNLIMITED_ONLY``) are left out.
        """
        permissions = frozenset(self.rights) | (
            ROLE_PERMISSIONS[self.role] if self.role else frozenset()
        )
        return permissions - UNLIMITED_ONLY if self.is_limited else permissions

    def reaches(self, service: str | None, handler: str | None, key: str | None) -> bool:
        """Returns whether the grant covers the given service, handler and object key.

        An argument of None means "all". For example, ``handler=None`` is covered only if the grant
        doesn't restrict handlers. ``key`` is also None for an unkeyed service.
        """
        return (
            _fits(self.services, service)
            and _fits(self.handlers, handler)
            and (not self.keys or (key is not None and key.startswith(self.keys)))
        )

    def reaches_part(self, service: str) -> bool:
        """Returns whether the grant covers at least some of a service's handlers and objects."""
        return _fits(self.services, service)


def make_grant(
    role: str | None = None,
    permissions: Iterable[str] = (),
    services: Iterable[str] = (),
    handlers: Iterable[str] = (),
    keys: Iterable[str] = (),
) -> Grant:
    """Validates user input and builds a grant from it.

    Raises:
        ValueError: A role, permission or restriction is invalid, or the grant is empty.
    """
    grant = Grant(
        role=_word(Role, "role", role) if role is not None else None,
        rights=tuple(sorted({_word(Permission, "right", name) for name in permissions})),
        services=_patterns("services", services),
        handlers=_patterns("handlers", handlers),
        keys=_limits("keys", keys),
    )
    if grant.role is None and not grant.rights:
        raise ValueError(
            f"specify a role ({', '.join(Role)}) or a list of permissions ({', '.join(Permission)})"
        )
    if grant.is_limited and (wide := UNLIMITED_ONLY.intersection(grant.rights)):
        raise ValueError(
            f"{', '.join(sorted(wide))}: this permission applies to the whole cluster, and can't "
            "be limited to services, handlers or keys. Remove either the permission or the "
            "restrictions"
        )
    return grant


def _fits(patterns: tuple[str, ...], name: str | None) -> bool:
    if not patterns:
        return True
    return name is not None and any(
        name.startswith(pattern[:-1]) if pattern.endswith(_WILDCARD) else name == pattern
        for pattern in patterns
    )


def _word(kind: type[W], what: str, text: str) -> W:
    try:
        return kind(text.strip().lower())
    except ValueError:
        raise ValueError(f"{text!r} is not a valid {what}: choose from {', '.join(kind)}") from None


def _patterns(what: str, texts: Iterable[str]) -> tuple[str, ...]:
    patterns = _limits(what, [text.strip() for text in texts])
    for pattern in patterns:
        if _WILDCARD in pattern[:-1]:
            raise ValueError(
                f"{what}: {pattern!r} is not a valid pattern, because * is only allowed at the end"
            )
    return patterns


def _limits(what: str, texts: Iterable[str]) -> tuple[str, ...]:
    unique = tuple(dict.fromkeys(texts))
    if "" in unique:
        raise ValueError(f"{what}: a pattern can't be empty. Omit {what} to allow all")
    if len(unique) > GRANT_PATTERNS_MAX:
        raise ValueError(
            f"{what}: too many patterns ({len(unique)}); the limit is {GRANT_PATTERNS_MAX}"
        )
    return unique
