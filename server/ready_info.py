"""Reports that a node has finished starting, both in the log and to the code that started it."""

from pathlib import Path

import msgspec

import perdure
from perdure.access.port_auth import PortAuthenticators
from perdure.admin.metrics.listener_statistics import Listener
from perdure.core import structured_logging
from perdure.node.runtime.base import Runtime
from perdure.server.listeners import HttpListeners

log = structured_logging.logger("node")

# The exit code with which a removed engine process asks its parent not to restart it.
EXIT_REMOVED = 79
# The exit code of an engine process that has nothing to serve, because its program never loaded.
EXIT_NO_PROGRAM = 78


class ReadyInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A running node's addresses and startup statistics."""

    ingress_url: str
    admin_url: str
    node_url: str
    data_directory: Path
    started_in_ms: int
    records_replayed: int
    # The settings that were fixed when the data was created, by configuration key.
    fixed_settings: dict[str, str] = {}
    # Where this user's processes reach the admin API: the node's socket as `unix:PATH`, if it has
    # one. `admin_url` is the advertised URL.
    local_admin_url: str = ""


def report_ready(
    listeners: HttpListeners,
    folder: Path,
    took_ms: int,
    runtime: Runtime,
    authenticators: PortAuthenticators,
    fixed_settings: dict[str, str],
) -> ReadyInfo:
    """Logs the ``node.started`` event and returns the node's ``ReadyInfo``.

    Also warns if a port is exposed without authentication, or if the write-ahead log ended in an
    incomplete write.
    """
    boot, urls, socket = runtime.boot_statistics, listeners.urls, listeners.socket_path()
    info = ReadyInfo(
        ingress_url=urls[Listener.INGRESS],
        admin_url=urls[Listener.ADMIN],
        node_url=urls[Listener.NODE],
        data_directory=folder,
        started_in_ms=took_ms,
        records_replayed=boot.records_replayed,
        fixed_settings=fixed_settings,
        local_admin_url=f"unix:{socket}" if socket else listeners.addresses.local_admin,
    )
    log.info(
        "node.started",
        version=perdure.__version__,
        is_compiled=False,  # Kept for programs that parse this event.
        generation=runtime.identity.generation,
        data_directory=str(info.data_directory),
        records_replayed=info.records_replayed,
        took_ms=info.started_in_ms,
    )
    for gate in authenticators.gates:
        if gate.is_exposed:
            advice = (
                "create API keys, then require authentication: `perdure auth close "
                f"{gate.port.value}`"
            )
            log.warning("node.port.open", port=gate.port.value, advice=advice)
    if boot.torn_at is not None:
        log.warning("wal.tail.torn", at=boot.torn_at, lost="nothing acknowledged")
    return info
