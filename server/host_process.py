"""Dependency injection for a node, so that tests and embedding programs can replace its parts."""

from collections.abc import Callable, Container, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from perdure.core.clock import Clock, SystemClock
from perdure.core.executor import Executor, SingleThreadExecutor
from perdure.core.ids import InvocationId
from perdure.engine.commands.actions import Action, InvocationEnded
from perdure.engine.commands.commands import Command
from perdure.engine.tables.invocations import Completed, Result
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.node_storage import NodeStorage
from perdure.node.partition.leader_ports import Observe
from perdure.server.listeners import HttpListeners
from perdure.storage.wal import WalSizes

if TYPE_CHECKING:  # These are imported only by nodes that use them.
    from perdure.server.joint_stop import JointStop
    from perdure.server.machine_status import MachineStatus
    from perdure.web.in_process import InProcessServer


class HostProcess(msgspec.Struct, frozen=True):
    """The parts of a node that an embedding program can replace. The defaults suit a server.

    Attributes:
        make_thread: Creates a single-threaded executor with the given name.
        storage: The storage to use instead of the configured data directory.
        services: The services that run in this process, keyed by the hostname in their URLs.
        is_embedded: Whether the node runs inside an application, and so needs no admin socket.
        reads_settings: Whether users can configure the node, which they can't with ``Embedded``.
        sibling_sockets: The admin sockets of the other engine processes behind the same ports.
        machine: The status table shared with those processes, in a multi-machine cluster.
        joint_stop: Coordinates the shutdown of those processes, on a standalone machine.
        on_unretained: Receives the result of each invocation that ends without being retained.
    """

    clock: Clock = msgspec.field(default_factory=SystemClock)
    make_thread: Callable[[str], Executor] = SingleThreadExecutor
    listeners: HttpListeners | None = None
    storage: NodeStorage | None = None
    wal_sizes: WalSizes | None = None
    services: "Mapping[str, InProcessServer]" = msgspec.field(default_factory=dict)
    is_embedded: bool = False
    reads_settings: bool = True
    sibling_sockets: tuple[Path, ...] = ()
    machine: "MachineStatus | None" = None
    joint_stop: "JointStop | None" = None
    on_unretained: Callable[[InvocationId, Result], None] | None = None

    @property
    def has_operators(self) -> bool:
        """Whether the node is a regular server, which needs admin tools such as the Unix socket.

        This is False if the node is embedded in an application or uses injected storage.
        """
        return self.storage is None and not self.is_embedded

    def extend_observer(self, observe: Observe | None) -> Observe | None:
        """Returns an observer of applied records that calls ``observe`` and ``on_unretained``."""
        if (on_unretained := self.on_unretained) is None:
            return observe

        def extended(
            store: PartitionStore,
            command: Command,
            actions: list[Action],
            is_leading: bool,
            awaited: Container[InvocationId],
        ) -> None:
            for ended in (each for each in actions if isinstance(each, InvocationEnded)):
                if not isinstance(store.invocations.get(ended.id), Completed):
                    on_unretained(ended.id, ended.result)
            if observe is not None:
                observe(store, command, actions, is_leading, awaited)

        return extended
