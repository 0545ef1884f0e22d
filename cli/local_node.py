"""Finds the node of this machine's data directory. Its Unix socket needs no address and no key."""

import os
from pathlib import Path

import click

from perdure.cli.connecting import connect_unix
from perdure.core.errors import PerdureError
from perdure.core.unix_sockets import ADMIN_SOCKET

DEFAULT_PLACE = Path("perdure-data"), "node-1"
"""Data directory and name of a node without settings."""

_PREFIXES = ("PERDURE_", "RESTATE_")
_TIMEOUT_S = 5.0


def find_socket() -> Path | None:
    """Returns the socket of the node that ``perdure server`` would run here, if it does run."""
    place = DEFAULT_PLACE
    if any(name.startswith(_PREFIXES) for name in os.environ):  # the settings take a while to load
        from perdure.node.config.loader import load

        try:
            config = load().config
        except PerdureError:
            return None  # the settings are a node's, and this command may be for another one
        place = config.base_dir, config.node_name
    path = socket_in(*place)
    if path is None and place[0].joinpath(place[1]).is_dir():
        click.echo(f"The node in {place[0]} isn't responding. Trying port 9070 instead.", err=True)
    return path


def socket_in(base_dir: Path, node_name: str) -> Path | None:
    """Returns the socket of a running node. The first worker does for all, unless one is named."""
    path = base_dir / node_name / ADMIN_SOCKET
    if not os.path.lexists(path) and (base_dir / "workers.json").exists():
        from perdure.server.engine_processes.config import engine_name

        path = base_dir / engine_name(1) / ADMIN_SOCKET
    if not os.path.lexists(path):
        return None
    try:
        connect_unix(path, _TIMEOUT_S).close()
    except OSError:
        return None  # the node doesn't run, or belongs to another user
    return path
