"""The wire format for passing a caller's name and permissions to another node.

The receiving node uses the permissions to filter its response. Roles are expanded into individual
permissions, because role definitions may differ between releases.
"""

import msgspec

from perdure.access.caller import ANONYMOUS, Caller
from perdure.access.permissions import Grant, Permission

_KNOWN = frozenset(Permission)


class GrantMessage(msgspec.Struct, frozen=True):
    """The wire format of a ``Grant``.

    As in a ``Grant``, an empty ``services``, ``handlers`` or ``keys`` means unrestricted.
    """

    rights: tuple[str, ...]
    services: tuple[str, ...]
    handlers: tuple[str, ...]
    keys: tuple[str, ...]
    is_anonymous: bool = False


class CallerMessage(msgspec.Struct, frozen=True):
    """The wire format of a ``Caller`` authenticated by another node."""

    name: str
    grants: tuple[GrantMessage, ...]


def to_message(caller: Caller) -> CallerMessage:
    """Converts a caller to its wire format."""
    return CallerMessage(
        caller.name,
        tuple(
            GrantMessage(
                tuple(sorted(grant.all_permissions())),
                grant.services,
                grant.handlers,
                grant.keys,
                grant.is_anonymous,
            )
            for grant in caller.grants
        ),
    )


def from_message(message: CallerMessage | None) -> Caller:
    """Rebuilds a caller, ignoring permissions that this release doesn't know.

    If ``message`` is None, the other node is acting on its own behalf, and the unrestricted
    ``ANONYMOUS`` caller is returned.
    """
    if message is None:
        return ANONYMOUS
    return Caller(
        message.name,
        (
            Grant(
                rights=tuple(
                    Permission(permission) for permission in grant.rights if permission in _KNOWN
                ),
                services=grant.services,
                handlers=grant.handlers,
                keys=grant.keys,
                is_anonymous=grant.is_anonymous,
            )
            for grant in message.grants
        ),
    )
