"""The dependencies that a node takes from its host process, which embedders can replace."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from perdure.core.clock import Clock, SystemClock
from perdure.core.executor import Executor, SingleThreadExecutor
from perdure.node.node_storage import NodeStorage
from perdure.server.listeners import HttpListeners
from perdure.storage.wal import WalSizes

if TYPE_CHECKING:  # These are imported only by nodes that use them.
    from perdure.server.machine_status import MachineStatus
    from perdure.web.in_process import InProcessServer


class HostProcess(msgspec.Struct, frozen=True):
    """The parts of a node that an embedding program can replace. The defaults suit a server.

    Attributes:
        make_thread: Creates a thread with the given name.
        storage: Replaces the data directory from the configuration.
        services: The services in this process, keyed by the host in their URLs.
        is_embedded: Whether the process operates the node itself, and so needs no admin socket.
        sibling_sockets: The admin sockets of the other engine processes behind the same ports.
        machine: The status of these processes, if they belong to a cluster of several machines.
    """

    clock: Clock = msgspec.field(default_factory=SystemClock)
    make_thread: Callable[[str], Executor] = SingleThreadExecutor
    listeners: HttpListeners | None = None
    storage: NodeStorage | None = None
    wal_sizes: WalSizes | None = None
    services: "Mapping[str, InProcessServer]" = msgspec.field(default_factory=dict)
    is_embedded: bool = False
    sibling_sockets: tuple[Path, ...] = ()
    machine: "MachineStatus | None" = None

    @property
    def has_operators(self) -> bool:
        """True if the node isn't embedded in a program, and uses the configured data directory."""
        return self.storage is None and not self.is_embedded
