"""A single node grows to three and five nodes and shrinks to three again, under load.

The quorum that stores the metadata changes too, from one to three, five and three members. Between
the changes, a node loses its disk. The load and its checks are those of the crash test. All changes
use the perdure command, as an operator does.
"""

import asyncio
import json
import shutil
import signal
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from tests.support.calls import NoResponse, request
from tests.support.child_process import ProcessFailed, wait_listening
from tests.support.cluster import Cluster, ClusterNode
from tests.support.command_line import run_perdure
from tests.support.polling import until
from tests.system.process.cluster_run import ClusterRun
from tests.system.process.driver import RunOptions
from tests.system.process.dying_server import VARIABLE
from tests.system.process.programs import cell_key

_MEMBERS = "PERDURE_CLUSTER__MEMBERS"
_NODES_MAX = 5
_KILLED = -signal.SIGKILL

# Failpoints at which the first node is killed during its promotion, one per start.
PROMOTION_KILLS = ("formation.given:1", "promotion.filled:1")
# Failpoints at which a new voter is killed, another one in each round.
QUORUM_KILLS = ("quorum.stored:1", "quorum.noted:1", "quorum.stopped:1")


class GrowingServers(Cluster):
    """``nodes`` are those that run now, ``all_nodes`` all that will ever run."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, node_count=1, spare_count=_NODES_MAX - 1)
        self.first = self.all_nodes[0]
        for node in self.all_nodes:
            node.command = [
                "tests.system.process.dying_server" if part == "perdure" else part
                for part in node.command
            ]
        self._members = self.first.environment.pop(_MEMBERS)

    def make_cluster(self) -> None:
        """Gives the first node the settings of a cluster, from its next start on."""
        self.first.environment[_MEMBERS] = self._members


class GrowthRun(ClusterRun):
    """A crash run that starts with a single node."""

    def __init__(self, folder: Path, options: RunOptions) -> None:
        self.servers = GrowingServers(folder)
        super().__init__(folder, options, self.servers)

    async def start(self) -> None:
        self.servers.start()
        self.service.start()
        await wait_listening(self.service, self.service.port)
        await self.servers.first.wait_healthy()
        await self.servers.first.register(self.service.port)


class Growth:
    """All changes of the cluster.

    ``rounds``: how often it grows and shrinks, each time with a node that is killed while it
    becomes a voter. 0: once, without that kill.
    """

    def __init__(self, run: GrowthRun, rounds: int) -> None:
        self._run = run
        self._servers = run.servers
        self._rounds = rounds
        self.durations: dict[str, float] = {}

    async def run(self) -> None:
        """Makes all changes, and leaves three nodes running and healthy."""
        async with asyncio.TaskGroup() as pulses:
            for number in range(2):
                pulses.create_task(self._run.read_repeatedly(cell_key(number)))
            await self._timed("promote", self._promote)
            for number in range(max(self._rounds, 1)):
                await self._timed("grow", self._grow)
                operation_id = QUORUM_KILLS[number % len(QUORUM_KILLS)] if self._rounds else None
                await self._timed("five voters", partial(self._use_all_voters, operation_id))
                # In turn, one of the first nodes and one that was added later.
                victim = self._servers.all_nodes[2 if number % 2 == 0 else 4]
                await self._timed("replace", partial(self._replace, victim))
                await self._timed("shrink", self._shrink)
            self._run.is_stopping.set()

    async def _timed(self, what: str, step: Callable[[], Any]) -> None:
        began = time.monotonic()
        await step()
        self._run.record_pause(what, began)
        self.durations[what] = round(time.monotonic() - began, 1)

    async def _promote(self) -> None:
        """Turns the single node into a cluster. It is killed before, with unflushed records, and
        at each step."""
        servers, first = self._servers, self._servers.first
        first.kill()
        servers.make_cluster()
        await self._run_perdure("cluster", "promote", "--base-dir", str(first.base_dir))
        others = servers.all_nodes[1:3]
        for node in others:
            node.start()
        for operation_id in PROMOTION_KILLS:
            first.environment[VARIABLE] = operation_id
            first.start()
            code = await asyncio.to_thread(first.wait_exit)
            self._run.expect(
                code == _KILLED, f"at {operation_id} it ended with {code}{first.log_tail()}"
            )
        del first.environment[VARIABLE]
        first.start()
        servers.nodes = [first, *others]
        for node in servers.nodes:
            await self._wait_until_up(node)
        await self._wait("three nodes have all tables", is_complete)

    async def _grow(self) -> None:
        fresh = self._servers.all_nodes[3:]
        for node in fresh:
            node.start()
        for node in fresh:
            await self._wait_until_up(node)
        names = {node.node_name for node in fresh}
        await self._wait("new nodes hold tables", lambda seen: _replica_holders(seen) >= names)
        await self._wait("all is well", is_complete)
        for node in fresh:
            await self._make_leader(node)
        self._servers.nodes = list(self._servers.all_nodes)

    async def _use_all_voters(self, operation_id: str | None) -> None:
        """Makes all five nodes store the metadata."""
        names = [each.node_name for each in self._servers.all_nodes]
        if operation_id is not None:
            await self._set_voters_with_kill(self._servers.all_nodes[3], operation_id, names)
        await self._set_voters(self._servers.all_nodes)
        await self._wait("all is well", is_complete)

    async def _set_voters(self, nodes: list[ClusterNode]) -> None:
        names = [node.node_name for node in nodes]
        await self._run_on_cluster("cluster", "voters", *names)
        await self._wait(f"{names} vote", lambda seen: _voter_names(seen) == set(names))

    async def _set_voters_with_kill(
        self, node: ClusterNode, operation_id: str, names: list[str]
    ) -> None:
        """Sets the voters while one of them is killed at a failpoint. It continues after its
        restart."""
        response = await request(self._servers.first.admin_port, "GET", "/perdure/cluster")
        before = row_of(response.json(), node.node_name)["generation"]
        node.kill()
        node.environment[VARIABLE] = operation_id
        node.start()
        await self._wait_until_up(node)
        await self._wait("it is back", lambda seen: _has_joined(seen, node, before))
        voting = asyncio.create_task(self._run_on_cluster("cluster", "voters", *names))
        code = await asyncio.to_thread(node.wait_exit)
        self._run.expect(
            code == _KILLED, f"at {operation_id} it ended with {code}{node.log_tail()}"
        )
        del node.environment[VARIABLE]
        node.start()
        await voting
        await self._wait_until_up(node)

    async def _replace(self, node: ClusterNode) -> None:
        """Kills a voter and deletes its disk. It returns under its name with an empty one."""
        name = node.node_name
        node.kill()
        self._servers.nodes.remove(node)
        shutil.rmtree(node.data)
        node.start()
        await self._run_on_cluster("nodes", "replace", name, "--yes")
        await self._wait_until_up(node)
        await self._wait(
            f"{name} stores again",
            lambda seen: row_of(seen, name)["storage"] == "read_write" and is_complete(seen),
        )
        await self._make_leader(node)
        self._servers.nodes.append(node)

    async def _shrink(self) -> None:
        leaving = self._servers.all_nodes[3:]
        self._servers.nodes = self._servers.all_nodes[:3]
        for node in leaving:
            await self._run_on_cluster("nodes", "remove", node.node_name, "--drain", "--yes")
            code = await asyncio.to_thread(node.wait_exit)
            self._run.expect(code == 0, f"{node.node_name} ended with {code}{node.log_tail()}")
            shutil.rmtree(node.data)
        await self._wait("three are left", lambda seen: len(seen["nodes"]) == 3)
        await self._wait("all is well", is_complete)
        await self._servers.wait_led(self._servers.nodes)

    async def _make_leader(self, node: ClusterNode) -> None:
        """Makes a node lead all partitions of which it has tables, so that clients read these
        tables."""
        name, port = node.node_name, self._servers.first.admin_port
        seen = (await request(port, "GET", "/perdure/cluster")).json()
        for row in seen["partitions"]:
            if name in [replica["node"] for replica in row["replicas"]]:
                path = f"/perdure/partitions/{row['partition']}/lead?to={name}"
                response = await request(port, "PATCH", path)
                # On a busy machine, the partition may have no leader now, or the move takes longer.
                self._run.expect(response.status in (200, 202, 409), f"{path} gave {response}")

    async def _wait_until_up(self, node: ClusterNode) -> None:
        """Waits for a node. Restarts it if it ended because metadata was too slow, as service
        managers do."""
        while True:
            try:
                await node.wait_healthy()
            except ProcessFailed:
                if node.exit_code() is None or "MD0001" not in node.log_tail(1):
                    raise
                node.start()
            else:
                return

    # --- Asking ---------------------------------------------------------------------------------

    async def _wait(self, what: str, is_done: Callable[[Any], bool]) -> None:
        async def read() -> Any:
            try:
                response = await request(self._servers.first.admin_port, "GET", "/perdure/cluster")
            except NoResponse:
                return None
            return response.json() if response.status == 200 else None

        def describe() -> str:
            return "".join(node.log_tail(15) for node in self._servers.nodes)

        await until(
            read, lambda seen: seen is not None and is_done(seen), what=what, details=describe
        )

    async def _run_on_cluster(self, *arguments: str) -> None:
        url = f"http://127.0.0.1:{self._servers.first.admin_port}"
        await self._run_perdure(*arguments, "--json", "--admin-url", url)

    async def _run_perdure(self, *arguments: str) -> None:
        """Runs a perdure command with the settings of the first node."""
        settings = self._servers.first.environment
        done = await asyncio.to_thread(run_perdure, *arguments, environment=settings, code=None)
        self._run.expect(done.returncode == 0, f"{arguments} gave {done.stdout}{done.stderr}")


def row_of(seen: Any, name: str) -> Any:
    """Returns a node's entry in the cluster's status."""
    return next(row for row in seen["nodes"] if row["name"] == name)


def is_complete(seen: Any) -> bool:
    """True if all nodes are alive, and each partition has a leader and three usable replicas."""
    usable = [
        [row["role"] in ("leader", "follower") and not row["is_coming"] for row in part["replicas"]]
        for part in seen["partitions"]
    ]
    return bool(
        all(row["state"] == "alive" for row in seen["nodes"])
        and all(part["leader"] for part in seen["partitions"])
        and all(sum(roles) >= 3 for roles in usable)
    )


def _voter_names(seen: Any) -> set[str]:
    return {row["name"] for row in seen["nodes"] if row["metadata"] == "voter"}


def _has_joined(seen: Any, node: ClusterNode, before: int) -> bool:
    row = row_of(seen, node.node_name)
    return bool(row["state"] == "alive" and row["generation"] > before)


def _replica_holders(seen: Any) -> set[str]:
    return {row["name"] for row in seen["nodes"] if row["holds"]}


def describe(growth: Growth, run: GrowthRun) -> str:
    """Returns the result as a line of text."""
    return f"{run.statistics} took {json.dumps(growth.durations)} pauses {json.dumps(run.pauses)}"
