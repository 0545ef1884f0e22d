"""A server on a disk of its own, which dies when that disk loses power."""

import asyncio
import sys
from collections.abc import Sequence

from tests.support.calls import NoResponse, Response, post_json, request
from tests.support.child_process import ROOT, ChildProcess
from tests.support.cluster import ClusterNode
from tests.support.polling import DEADLINE_SECONDS, until
from tests.support.ports import free_ports
from tests.system.power.disks import Disk, Rack
from tests.system.process.previous_release import CURRENT

_PORTS_EACH = 5
_FOUNDERS = 3
_PARTITIONS = 3


class Node(ClusterNode):
    """A single node if ``members`` is empty, and otherwise a node of that cluster."""

    def __init__(self, rack: Rack, file_system: str, number: int, port: int, members: str) -> None:
        settings = {"PERDURE_WORKER__PARTITION_COUNT": str(_PARTITIONS)}
        super().__init__(rack.folder, number, port, members, settings)
        if not members:
            del self.environment["PERDURE_CLUSTER__MEMBERS"]
            del self.environment["PERDURE_CLUSTER__BIND_ADDRESS"]
        self.has_own_group = True
        self.disk = Disk(rack, self.base_dir.parent, file_system)
        self.local_flags = ("--base-dir", str(self.base_dir))
        self.admin_flags = ("--admin-url", f"http://127.0.0.1:{self.admin_port}")

    def use_program(self, program: Sequence[str]) -> None:
        """Chooses the perdure command for the following starts."""
        self.command = [*program, "server", *self.local_flags]

    def alter(self, alteration: str) -> None:
        """Applies one of the alterations in ``altered_server`` to the following starts."""
        self.use_program([sys.executable, "-m", "tests.system.power.altered_server", alteration])

    def enable_backup(self) -> None:
        self.environment["PERDURE_SNAPSHOTS__DESTINATION"] = (self.disk.path / "backup").as_uri()

    def start(self) -> None:
        super().start()
        self.disk.attach(self.process.pid)

    async def run_command(self, *arguments: str) -> bool:
        """Runs a command on the node's machine. It must succeed, unless the power is cut.

        Returns whether it succeeded.
        """
        log = self.log_path.with_name("commands.log")
        command = ChildProcess([*CURRENT, *arguments], self.environment, log, ROOT)
        command.start()
        self.disk.attach(command.process.pid)
        code = await until(command.exit_code, lambda code: code is not None, what=str(arguments))
        assert code == 0 or self.disk.is_cut, f"{arguments} exited with {code}{command.log_tail()}"
        return code == 0

    async def insist(
        self, port: int, path: str, document: object = None, key: str | None = None
    ) -> Response:
        """Repeats a request while the node is unavailable. Fails if the node exits."""

        async def attempt() -> Response | None:
            self.check_alive()
            return await send(port, path, document, key)

        return await until(
            attempt,
            lambda response: response is not None and response.status != 503,
            what=f"{self.name} responds to {path}",
            details=self.log_tail,
        )


def create_nodes(rack: Rack, file_system: str, count: int) -> list[Node]:
    """Returns a single node, or the nodes of a cluster that the first three will form."""
    ports = {number: free_ports(_PORTS_EACH) for number in range(1, count + 1)}
    founders = range(1, _FOUNDERS + 1) if count > 1 else ()
    members = ", ".join(f"n{number}=127.0.0.1:{ports[number]}" for number in founders)
    return [Node(rack, file_system, number, port, members) for number, port in ports.items()]


async def send(
    port: int, path: str, document: object = None, key: str | None = None
) -> Response | None:
    """Posts a document, or sends a GET request without one. Returns None if there's no response."""
    try:
        async with asyncio.timeout(DEADLINE_SECONDS):
            if document is None:
                return await request(port, "GET", path)
            return await post_json(port, path, document, {"idempotency-key": key} if key else {})
    except NoResponse:
        return None
