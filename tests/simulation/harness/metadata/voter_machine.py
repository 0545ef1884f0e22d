"""Machines that store the cluster's metadata, and their processes.

A machine has a disk and two processes: the node, up to the point where its partitions would start,
and the metadata member, which the node starts and stops. Both run the product's code from the
start. ``simulated_environment`` replaces by name what they use of the environment: disks, locks,
networks, clocks, random numbers, child processes. A killed process never runs again.
"""

import asyncio
import random
from collections import deque
from collections.abc import Callable, Coroutine, Generator, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from fnmatch import fnmatch
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import msgspec
from tests.simulation.harness.environment.disk import PowerLoss, SimDisk, SimFile
from tests.simulation.harness.environment.loop import OWNER
from tests.simulation.harness.environment.network import SimHostNetwork
from tests.simulation.harness.environment.ports import SimClock, SimEntropy

from perdure.cluster.metadata.raft import member_process, member_service, member_supervisor
from perdure.cluster.metadata.raft.member_process import MemberSettings
from perdure.cluster.metadata.raft.member_storage import provision
from perdure.cluster.transport.port_security import ProtectedPort
from perdure.core.errors import PerdureError
from perdure.node.bootstrap import cluster_bootstrap, metadata_quorum

if TYPE_CHECKING:
    from tests.simulation.harness.metadata.simulated_voters import SimulatedVoters

ROOT = Path("/machines")
_DELAY_S = 0.001
_REFUSED = 2
_PACE: dict[str, Any] = {"election_ms": (1_000, 2_000), "heartbeat_ms": 300}
_TICK_MS = 100
JOURNAL_BYTES = 64 * 512


class Machine:
    """A disk, and the processes that run on it now."""

    def __init__(self, world: "SimulatedVoters", name: str) -> None:
        self.world = world
        self.name = self.host = name
        self.node: Process | None = None
        self.children: list[Child] = []
        self.locks: dict[str, Child] = {}
        self.disk: _MachineDisk
        self.get_disk()

    @property
    def address(self) -> str:
        return f"{self.host}:5122"

    @property
    def member_address(self) -> str:
        return f"{self.host}:5123"

    def get_disk(self) -> None:
        """Replaces the disk by an empty one."""
        self.disk = _MachineDisk(self.world.draw_dice(), self.lose_power)

    def kill_node(self) -> None:
        """Kills the node. The member notices that its standard input ended, and stops."""
        node, self.node = self.node, None
        if node is not None:
            node.end(has_power=True)
        for child in self.children:
            self.world.later(self.world.dice.choice((0.0, 0.01, 0.5)), child.close)

    def kill_members(self) -> None:
        """Kills the members; the node starts another one."""
        for child in [*self.children]:
            child.kill()

    def lose_power(self) -> None:
        """Ends all processes at once, and loses what the disk had not synced."""
        for process in (self.node, *self.children):
            if process is not None:
                process.end(has_power=False)
        self.node = None
        self.children.clear()
        self.locks.clear()
        self.disk.lose_power()


class _MachineDisk(SimDisk):
    """A disk that notifies its machine of a power loss."""

    def __init__(self, dice: random.Random, on_power_loss: Callable[[], None]) -> None:
        super().__init__(dice)
        self._on_power_loss = on_power_loss

    def step(self) -> None:
        try:
            super().step()
        except PowerLoss:
            self._on_power_loss()
            raise

    def folders(self) -> list[str]:
        """Returns the non-empty folders at the top level."""
        return sorted({name.partition("/")[0] for name in self._files if "/" in name})


class SimFolder:
    """A folder of a machine's disk, valid for one life of the machine; implements
    ``storage.disk.Disk``."""

    def __init__(self, machine: Machine, name: str) -> None:
        self._whole = machine.disk
        self._life = machine.disk.life
        self._prefix = f"{name}/" if name else ""

    @property
    def _disk(self) -> SimDisk:
        if self._whole.life != self._life:
            raise PowerLoss("a folder of an earlier life")
        return self._whole

    def make_folder(self, name: str) -> None:
        self._disk.make_folder(self._prefix + name)

    def list_folder(self, name: str) -> list[str]:
        return self._disk.list_folder((self._prefix + name).rstrip("/"))

    def exists(self, name: str) -> bool:
        return self._disk.exists(self._prefix + name)

    def open(self, name: str) -> SimFile:
        return self._disk.open(self._prefix + name)

    def create_zeroed(self, name: str, size: int) -> SimFile:
        return self._disk.create_zeroed(self._prefix + name, size)

    def allocate(self, name: str, size: int) -> None:
        self._disk.allocate(self._prefix + name, size)

    def replace(self, name: str, content: bytes) -> None:
        self._disk.replace(self._prefix + name, content)

    def read_file(self, name: str) -> bytes:
        return self._disk.read_file(self._prefix + name)

    def rename(self, source: str, target: str) -> None:
        self._disk.rename(self._prefix + source, self._prefix + target)

    def remove(self, name: str) -> None:
        self._disk.remove(self._prefix + name)

    def sync_folder(self, name: str) -> None:
        self._disk.sync_folder((self._prefix + name).rstrip("/"))

    def free_bytes(self) -> int:
        return self._disk.free_bytes()

    def capacity_bytes(self) -> int:
        return self._disk.capacity_bytes()


class _Root:
    """A path of a data directory, with only the operations that the product uses."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine

    def __truediv__(self, name: str) -> Path:
        return ROOT / self._machine.name / name

    def glob(self, pattern: str) -> Iterator[Path]:
        return (self / name for name in self._machine.disk.folders() if fnmatch(name, pattern))


def root_of(machine: Machine) -> Path:
    """Returns the machine's data directory."""
    return _Root(machine)


# --- Processes ------------------------------------------------------------------------------------


class Process:
    """A simulated process: everything that runs in its context belongs to it."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.world = machine.world
        self.context = self.world.context.copy()
        self.context.run(OWNER.set, self)
        self.host_networks: list[SimHostNetwork] = []

    def start(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Runs a coroutine as part of this process."""
        return self.world.loop.create_task(work, context=self.context.copy())

    def end(self, *, has_power: bool) -> None:
        """Ends the process at once. Only if the machine has power, the other nodes are notified."""
        for host_network in self.host_networks:
            host_network.kill() if has_power else host_network.lose_power()
        self.world.loop.kill_owner(self)


class _Pipe(asyncio.StreamReader):
    """A pipe between two processes."""

    def __init__(self, world: "SimulatedVoters") -> None:
        super().__init__()
        self._world = world
        self._chunks = deque[bytes]()  # on their way

    def write(self, data: bytes) -> None:
        self._chunks.append(data)
        self._world.later(self._world.dice.random() * _DELAY_S, self._deliver)

    def _deliver(self) -> None:
        if not self.at_eof():
            self.feed_data(self._chunks.popleft())


class Child(Process):
    """The process of a metadata member, with the interface that the node uses for a child
    process."""

    def __init__(self, machine: Machine) -> None:
        super().__init__(machine)
        self.pid = 1
        self.returncode: int | None = None
        self.stdin = self
        self.stdout = _Pipe(self.world)
        self._requests: _Pipe | None = None  # once the process has its settings
        self._ended: asyncio.Future[int] = self.world.loop.create_future()
        machine.children.append(self)

    def write(self, data: bytes) -> None:
        if self._requests is not None:
            self._requests.write(data)
            return
        self._requests = _Pipe(self.world)
        settings = member_process.decode_settings(data)
        # Slower than in production, so that a seed takes less time.
        self.start(self._run(msgspec.structs.replace(settings, **_PACE)))

    def close(self) -> None:
        if self._requests is not None:
            self._requests.feed_eof()

    async def wait(self) -> int:
        return await asyncio.shield(self._ended)

    def kill(self) -> None:
        self.end(has_power=True)
        self._exit(-9)

    async def _run(self, settings: MemberSettings) -> None:
        try:
            assert self._requests is not None
            failure = await member_process.run(settings, self._requests, self.stdout)
        except PerdureError as refusal:
            self.world.note(f"member refused: {type(refusal).__name__}")
            self._exit(_REFUSED)
            return
        if failure is not None:
            self.world.on_member_failed(self.machine, failure)
        self._exit(0 if failure is None else 1)

    def _exit(self, code: int) -> None:
        """Releases locks and pipes, as the operating system does when a process ends."""
        machine = self.machine
        if self.returncode is not None:
            return
        self.returncode = code
        for folder, holder in [*machine.locks.items()]:
            if holder is self:
                del machine.locks[folder]
        self.stdout.feed_eof()
        if self in machine.children:
            machine.children.remove(self)
        self._ended.set_result(code)


def _process() -> Process:
    return OWNER.get()


class _Lock:
    """Simulates ``FolderLock`` with the machine's table of locks."""

    def __init__(self, folder: Path) -> None:
        self._child = _process()
        self._locks = self._child.machine.locks
        self._folder = folder.name

    def try_acquire(self) -> bool:
        return self._locks.setdefault(self._folder, self._child) is self._child

    def holder(self) -> int:
        return self._locks[self._folder].pid

    def release(self) -> None:
        if self._locks.get(self._folder) is self._child:
            del self._locks[self._folder]


# --- The outside world ----------------------------------------------------------------------------


def _open_folder(path: Path, on_failure: object = None) -> SimFolder:
    return SimFolder(_process().machine, path.name)


def _remove_folder(path: Path) -> None:
    machine = _process().machine
    folder = SimFolder(machine, path.name)
    names = folder.list_folder("")
    machine.world.dice.shuffle(names)
    for name in names:
        folder.remove(name)


class _Port(ProtectedPort):
    """Makes simulated networks, which need no certificates."""

    def network(self) -> SimHostNetwork:  # type: ignore[override]
        process = _process()
        host_network = process.world.network.host_network(self.bind)
        process.host_networks.append(host_network)
        return host_network


async def _spawn(command: Sequence[str]) -> Child:
    return Child(_process().machine)


def _clock() -> SimClock:
    return SimClock(asyncio.get_running_loop())


def _entropy() -> SimEntropy:
    return SimEntropy(_process().world.draw_dice())


def _nothing() -> None:
    """Replaces functions of ``gc``."""


@contextmanager
def simulated_environment() -> Generator[None]:
    """Replaces what processes use of their environment while the block runs."""
    make_storage = partial(provision, journal_bytes=JOURNAL_BYTES)
    changes: list[tuple[object, dict[str, object]]] = [
        (
            cluster_bootstrap,
            {"OsDisk": _open_folder, "ProtectedPort": _Port, "make_storage": make_storage},
        ),
        (
            metadata_quorum,
            {
                "OsDisk": _open_folder,
                "provision": make_storage,
                "shutil": SimpleNamespace(rmtree=_remove_folder),
            },
        ),
        (member_supervisor, {"_spawn": _spawn}),
        (member_service, {"METADATA_TICK_MS": _TICK_MS}),
        (
            member_process,
            {
                "OsDisk": _open_folder,
                "FolderLock": _Lock,
                "ProtectedPort": _Port,
                "SystemClock": _clock,
                "SystemEntropy": _entropy,
                "gc": SimpleNamespace(collect=_nothing, freeze=_nothing),
            },
        ),
    ]
    with ExitStack() as stack:
        for owner, names in changes:
            for name, substitute in names.items():
                stack.enter_context(patch.object(owner, name, substitute))
        yield
