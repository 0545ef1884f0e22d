"""Authentication on the node's Unix socket, using the peer credentials from the kernel."""

import os
import pwd
import socket
from functools import cache

from perdure.access.authenticator import find_credentials
from perdure.access.caller import Caller
from perdure.access.permissions import Role, make_grant
from perdure.core.unix_sockets import peer_user
from perdure.web.exchange import Exchange

_ROOT = 0
_UNKNOWN = -1  # matches no user


def admit_local_user(exchange: Exchange) -> None:
    """Authenticates a request on the node's Unix socket by the client's operating system user.

    Root and the user running the node get the admin role, and anyone else gets a 403 response.
    Requests that carry an API key, or didn't arrive on a Unix socket, are left for the
    ``Authenticator``.
    """
    user = local_user(exchange)
    if user is None or find_credentials(exchange.headers).key is not None:
        return  # the key applies, even if it has fewer permissions
    if user in (_ROOT, os.geteuid()):
        exchange.caller = _caller(user)
    else:
        exchange.reject(403, "only root and the user that runs the node can use this socket")


def local_user(exchange: Exchange) -> int | None:
    """Returns the peer's user ID, or None if the connection is not a Unix socket.

    Returns -1, which matches no user, if the operating system can't identify the peer.
    """
    connected = exchange.get_extra_info("socket")
    if connected is None or connected.family != socket.AF_UNIX:
        return None
    try:
        return peer_user(connected)
    except OSError:  # macOS forgets the user once the client has disconnected
        return _UNKNOWN


@cache
def _caller(user: int) -> Caller:
    return Caller(f"socket/{user_name(user)}", [make_grant(Role.ADMIN)])


def user_name(user: int) -> str:
    """Returns a user's login name, falling back to the numeric ID."""
    try:
        return pwd.getpwuid(user).pw_name
    except KeyError:
        return str(user)
