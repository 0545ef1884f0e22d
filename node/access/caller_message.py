"""A caller as one node names it to another, which masks its response by it. Pure.

Rights are sent one by one: releases may differ in what they put into roles.
"""

import msgspec

from perdure.node.access.caller import ANONYMOUS, Caller
from perdure.node.access.permissions import Grant, Permission

_KNOWN = frozenset(Permission)


class GrantMessage(msgspec.Struct, frozen=True):
    """Permissions and their restrictions. An empty tuple means unrestricted."""

    rights: tuple[str, ...]
    services: tuple[str, ...]
    handlers: tuple[str, ...]
    keys: tuple[str, ...]


class CallerMessage(msgspec.Struct, frozen=True):
    """A caller that another node has identified."""

    name: str
    grants: tuple[GrantMessage, ...]


def to_message(caller: Caller) -> CallerMessage:
    """Returns a caller as it is sent to another node."""
    return CallerMessage(
        caller.name,
        tuple(
            GrantMessage(
                tuple(sorted(grant.all_permissions())), grant.services, grant.handlers, grant.keys
            )
            for grant in caller.grants
        ),
    )


def from_message(message: CallerMessage | None) -> Caller:
    """Returns the caller that another node names. None: the other node asks for itself."""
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
            )
            for grant in message.grants
        ),
    )
