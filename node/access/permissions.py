"""Rights of callers, the roles that bundle them, and grants with limits. Pure.

A grant names a role, or lists rights. It may be limited to services, handlers and object keys.
"""

from collections.abc import Iterable
from enum import StrEnum
from typing import TypeVar

import msgspec

from perdure.core.limits import GRANT_PATTERNS_MAX

W = TypeVar("W", bound=StrEnum)

_WILDCARD = "*"


class Permission(StrEnum):
    """One kind of request. docs/security.md has the table of rights and roles."""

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
    """Stands in for a right where a request needs none.

    ``FREE``: callers needn't identify themselves. ``ANY_CALLER``: every identified caller may.
    """

    FREE = "free"
    ANY_CALLER = "any-caller"


class Role(StrEnum):
    """A named set of rights."""

    CALLER = "caller"
    COMPLETER = "completer"
    VIEWER = "viewer"
    SERVICE = "service"
    DEPLOYER = "deployer"
    OPERATOR = "operator"
    ADMIN = "admin"


UNLIMITED_ONLY = frozenset({Permission.RUN, Permission.OWN, Permission.SPEAK})
"""Rights that concern the whole cluster. A grant with limits never includes them."""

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
    """Rights with their limits. ``make_grant`` checks them.

    ``services`` and ``handlers`` are names, which may end in ``*``. ``keys`` are prefixes of object
    keys. An empty tuple means unrestricted.
    """

    role: Role | None = None
    rights: tuple[Permission, ...] = ()
    services: tuple[str, ...] = ()
    handlers: tuple[str, ...] = ()
    keys: tuple[str, ...] = ()

    @property
    def is_limited(self) -> bool:
        return bool(self.services or self.handlers or self.keys)

    def all_permissions(self) -> frozenset[Permission]:
        """Returns the rights that the grant gives, at least for some target."""
        permissions = frozenset(self.rights) | (
            ROLE_PERMISSIONS[self.role] if self.role else frozenset()
        )
        return permissions - UNLIMITED_ONLY if self.is_limited else permissions

    def reaches(self, service: str | None, handler: str | None, key: str | None) -> bool:
        """Returns whether a target is within the limits.

        None stands for all services, handlers or keys, and for a service without keys. A grant that
        is limited there doesn't reach it.
        """
        return (
            _fits(self.services, service)
            and _fits(self.handlers, handler)
            and (not self.keys or (key is not None and key.startswith(self.keys)))
        )

    def reaches_part(self, service: str) -> bool:
        """Returns whether some handlers and objects of a service are within the limits."""
        return _fits(self.services, service)


def make_grant(
    role: str | None = None,
    permissions: Iterable[str] = (),
    services: Iterable[str] = (),
    handlers: Iterable[str] = (),
    keys: Iterable[str] = (),
) -> Grant:
    """Returns the grant that a user has described.

    Raises:
        ValueError: a word is unknown, a limit is malformed, or the grant gives nothing.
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
