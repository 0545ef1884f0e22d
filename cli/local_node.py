"""Finds the local node's Unix socket, which lets commands connect without a URL or an API key."""

import os
from pathlib import Path

import click

from perdure.cli.connecting import connect_unix
from perdure.core.errors import PerdureError
from perdure.core.unix_sockets import ADMIN_SOCKET

DEFAULT_PLACE = Path("perdure-data"), "node-1"
"""The default base directory and node name."""

_PREFIXES = ("PERDURE_", "RESTATE_")
_TIMEOUT_S = 5.0


def find_socket(*, is_quiet: bool = False) -> Path | None:
    """Returns the path of the local node's admin socket, or None if it can't be reached.

    Environment variables can override the default data directory and node name. Prints a notice if
    the data directory exists but the node doesn't respond, unless ``is_quiet`` is true.
    """
    place = DEFAULT_PLACE
    # Loading the configuration is slow, so skip it unless a variable could change the defaults.
    if any(name.startswith(_PREFIXES) for name in os.environ):
        from perdure.node.config.loader import load

        try:
            config = load().config
        except PerdureError:
            return None  # invalid local settings mustn't block a command meant for another node
        place = config.base_dir, config.node_name
    path = socket_in(*place)
    if path is None and not is_quiet and place[0].joinpath(place[1]).is_dir():
        click.echo(
            f"Found no running node in {place[0]}, so using localhost:9070. "
            "Set PERDURE_ADMIN_URL to choose a node.",
            err=True,
        )
    return path


def socket_in(base_dir: Path, node_name: str) -> Path | None:
    """Returns the path of a node's admin socket, or None if it doesn't accept connections.

    If ``base_dir`` is shared by several engine processes, this returns the first process's socket
    unless ``node_name`` names another process.
    """
    path = base_dir / node_name / ADMIN_SOCKET
    if not os.path.lexists(path) and (base_dir / "workers.json").exists():
        from perdure.server.engine_processes.config import engine_name

        path = base_dir / engine_name(1) / ADMIN_SOCKET
    if not os.path.lexists(path):
        return None
    try:
        connect_unix(path, _TIMEOUT_S).close()
    except OSError:
        return None  # the node isn't running, or belongs to another user
    return path
