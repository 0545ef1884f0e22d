"""Tells a caller whom a closed port has rejected how to get a key, or to open the port."""

from perdure.access.permissions import Role
from perdure.access.register import AuthMode, Port

_ROLES = {Port.INGRESS: Role.CALLER, Port.ADMIN: Role.ADMIN, Port.METRICS: Role.VIEWER}


def advise(port: Port, setting: AuthMode, *, has_socket: bool, reads_settings: bool) -> str:
    """Returns the steps that work on this node, whose own mode for ``port`` is ``setting``.

    Without a socket, commands reach the node only through an admin port on a loopback address.
    """
    create = f"`perdure auth create NAME --role {_ROLES[port]}`"
    command = f"`perdure auth open {port}`"
    if not reads_settings:
        return (
            f'Pass admin="127.0.0.1:9070" to Embedded. Then create a key with {create}, or allow '
            f"callers without one with {command}"
        )
    variable = "METRICS_ACCESS" if port is Port.METRICS else f"{port.name}__ACCESS"
    opening = f"start the node with PERDURE_{variable}=open"
    if not has_socket:
        return (
            f"To create a key, start with `--admin-address 127.0.0.1:9070` and run {create}. To "
            f"allow callers without one, {opening}"
        )
    if setting is AuthMode.AUTO:
        opening = f"run {command} there, or {opening}"
    return (
        f"To create a key, run {create} on the node's machine. To allow callers without one, "
        f"{opening}"
    )
