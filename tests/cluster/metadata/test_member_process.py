"""Metadata members as real processes: kills, restarts, access to the socket, refused starts."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any, TypeVar

import pytest
import uvloop
from msgspec import structs
from tests.support.polling import until
from tests.support.ports import free_port

from perdure.cluster.metadata.raft.client import RaftMetadata
from perdure.cluster.metadata.raft.member_api import (
    GetStatus,
    StatusResponse,
)
from perdure.cluster.metadata.raft.member_pipe import MemberPipe
from perdure.cluster.metadata.raft.member_process import MemberSettings, encode_settings
from perdure.cluster.metadata.raft.member_storage import _STARTS, draw_storages, provision
from perdure.cluster.metadata.raft.member_supervisor import MEMBER_COMMAND, MemberProcess
from perdure.cluster.metadata.raft.peer_connection import MemberIdentity
from perdure.cluster.metadata.register_store import Versioned
from perdure.core.clock import SystemClock
from perdure.core.entropy import SystemEntropy
from perdure.core.errors import DataDirectoryUnwritable, MetadataUnavailable
from perdure.storage.disk import OsDisk

pytestmark = pytest.mark.slow

T = TypeVar("T")

_START_SECONDS = 60.0


class Processes:
    """Three supervised members, each with a client."""

    nodes = (1, 2, 3)

    def __init__(self, root: Path) -> None:
        entropy, clock = SystemEntropy(), SystemClock()
        storages = draw_storages(self.nodes, entropy)
        ports = [free_port() for _ in self.nodes]
        members = {node: f"127.0.0.1:{port}" for node, port in zip(self.nodes, ports, strict=True)}
        self.folders = {node: root / str(node) for node in self.nodes}
        self.settings: dict[int, bytes] = {}
        self.processes: dict[int, MemberProcess] = {}
        self.clients: dict[int, RaftMetadata] = {}
        self._tasks: list[asyncio.Task[None]] = []
        for node, folder in self.folders.items():
            folder.mkdir()
            provision(OsDisk(folder), MemberIdentity("ab" * 8, node, storages), entropy)
            self.settings[node] = encode_settings(
                MemberSettings(
                    folder=str(folder), listen=members[node], members=members, cluster_name="test"
                )
            )
            self.processes[node] = MemberProcess(self.settings[node], clock, entropy)
            self.clients[node] = RaftMetadata([self.processes[node].pipe], clock, entropy)

    def start(self) -> None:
        self._tasks = [asyncio.create_task(at.run()) for at in self.processes.values()]

    def kill(self, node: int) -> None:
        process = self.processes[node].process_id
        assert process is not None
        os.kill(process, signal.SIGKILL)

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def aclose(self) -> None:
        await self.stop()
        for client in self.clients.values():
            await client.aclose()

    async def read(self, node: int) -> Versioned | None:
        """Reads the register ``a`` through a member, once its process has started."""

        async def read() -> Versioned | None:
            return await self.clients[node].get("a")

        return await _wait_available(read)

    async def leader(self) -> int:
        async def find() -> int | None:
            for node, client in self.clients.items():
                if (await client.member_statuses())[0].is_leader:
                    return node
            return None

        return await until(find, lambda node: node is not None)


async def _wait_available(ask: Callable[[], Coroutine[Any, Any, T]]) -> T:
    """Repeats a question until a member answers: on a busy machine, starts take seconds."""

    async def attempt() -> T | MetadataUnavailable:
        try:
            return await ask()
        except MetadataUnavailable as error:
            return error

    return await until(attempt, lambda found: not isinstance(found, MetadataUnavailable))


Scenario = Callable[[Processes], Coroutine[Any, Any, None]]


def run_scenario(root: Path, scenario: Scenario) -> None:
    async def main() -> None:
        processes = Processes(root)
        processes.start()
        try:
            await scenario(processes)
        finally:
            await processes.aclose()

    asyncio.run(main())


@pytest.mark.long
def test_killed_members_lose_nothing_and_restart(tmp_path: Path) -> None:
    async def scenario(processes: Processes) -> None:
        for node in processes.nodes:
            assert await processes.read(node) is None
        version: int | None = None
        for turn in range(6):
            victim = await processes.leader() if turn % 2 else turn % 3 + 1
            processes.kill(victim)
            witness = next(node for node in processes.nodes if node != victim)
            written = await processes.clients[witness].cas("a", version, b"%d" % turn)
            version = (version or 0) + 1
            assert written == Versioned(version, b"%d" % turn)
            assert await processes.read(victim) == written  # after its restart
        assert sum(process.starts for process in processes.processes.values()) >= 3 + 6
        await processes.stop()
        processes.start()
        for node in processes.nodes:
            assert await processes.read(node) == Versioned(6, b"5")

    run_scenario(tmp_path, scenario)


def test_paused_leader_returns_no_stale_reads(tmp_path: Path) -> None:
    async def scenario(processes: Processes) -> None:
        for node in processes.nodes:
            assert await processes.read(node) is None
        leader = await processes.leader()
        process = processes.processes[leader].process_id
        assert process is not None
        witness = next(node for node in processes.nodes if node != leader)
        os.kill(process, signal.SIGSTOP)
        try:
            assert await processes.clients[witness].cas("a", None, b"1") == Versioned(1, b"1")
        finally:
            os.kill(process, signal.SIGCONT)
        assert await processes.read(leader) == Versioned(1, b"1")
        assert processes.processes[leader].starts == 1

    run_scenario(tmp_path, scenario)


def test_member_ends_with_its_parent_process(tmp_path: Path) -> None:
    async def main() -> None:
        processes = Processes(tmp_path)
        pipe = asyncio.subprocess.PIPE
        child = await asyncio.create_subprocess_exec(*MEMBER_COMMAND, stdin=pipe, stdout=pipe)
        assert child.stdin is not None and child.stdout is not None
        child.stdin.write(processes.settings[1] + b"\n")
        member = MemberPipe()
        connection = asyncio.create_task(member.connect(child.stdin, child.stdout))
        await asyncio.sleep(0)
        assert isinstance(await member.request(GetStatus(), _START_SECONDS), StatusResponse)
        child.stdin.close()
        async with asyncio.timeout(20):
            assert await child.wait() == 0
            await connection
        await processes.aclose()

    asyncio.run(main())


def _run_once(settings: MemberSettings) -> tuple[int, str]:
    """Runs a member that can't start. Returns its exit code and its output."""
    done = subprocess.run(
        MEMBER_COMMAND,
        input=encode_settings(settings) + b"\n",
        capture_output=True,
        timeout=30,
        check=False,
    )
    return done.returncode, done.stderr.decode()


def _settings(folder: Path) -> MemberSettings:
    port = free_port()
    address = f"127.0.0.1:{port}"
    return MemberSettings(
        folder=str(folder), listen=address, members={1: address}, cluster_name="test"
    )


def test_member_without_storage_does_not_start(tmp_path: Path) -> None:
    code, output = _run_once(_settings(tmp_path))
    assert code == 2
    assert "DIR0004" in output
    assert "provision" in output


def test_member_refuses_an_unprotected_address(tmp_path: Path) -> None:
    entropy = SystemEntropy()
    provision(OsDisk(tmp_path), MemberIdentity("ab" * 8, 1, draw_storages([1], entropy)), entropy)
    code, output = _run_once(structs.replace(_settings(tmp_path), listen="0.0.0.0:0"))
    assert code == 2
    assert "CONF0001" in output
    assert "secret" in output


@pytest.mark.long
def test_second_process_in_a_folder_is_refused(tmp_path: Path) -> None:
    async def scenario(processes: Processes) -> None:
        await processes.read(1)
        code, output = await asyncio.to_thread(_run_once, _settings(processes.folders[1]))
        assert code == 2
        assert "DIR0001" in output

    run_scenario(tmp_path, scenario)


@pytest.mark.parametrize(
    "command", [(sys.executable, "-c", "raise SystemExit(3)"), ("/there/is/no/such/program",)]
)
def test_restart_delays_grow(
    command: tuple[str, ...],
) -> None:
    async def main() -> None:
        process = MemberProcess(b"{}", SystemClock(), SystemEntropy(), command)
        task = asyncio.create_task(process.run())
        loop = asyncio.get_running_loop()
        began = loop.time()
        await until(lambda: process.starts >= 4)
        assert loop.time() - began > 0.1 + 0.2 + 0.4
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    asyncio.run(main())


def test_member_that_cant_write_stops_its_node(tmp_path: Path) -> None:
    async def main() -> None:
        members = Processes(tmp_path)
        (members.folders[1] / f"{_STARTS}.tmp").mkdir()
        with pytest.raises(DataDirectoryUnwritable, match="Is a directory"):
            await asyncio.wait_for(members.processes[1].run(), _START_SECONDS)
        await members.aclose()

    asyncio.run(main())


def test_process_that_ends_before_reading_settings_is_restarted() -> None:
    async def main() -> None:
        children = [
            MemberProcess(b"{}", SystemClock(), SystemEntropy(), ("true",)) for _ in range(20)
        ]
        tasks = [asyncio.create_task(child.run()) for child in children]
        try:
            await until(lambda: all(child.starts >= 3 for child in children))
            assert not any(task.done() for task in tasks), "the others go on"
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(main())


def test_no_signal_of_the_nodes_terminal_reaches_a_member() -> None:
    async def main() -> None:
        child = MemberProcess(b"{}", SystemClock(), SystemEntropy(), ("cat",))
        task = asyncio.create_task(child.run())
        await until(lambda: child.process_id)
        assert child.process_id is not None
        assert os.getpgid(child.process_id) != os.getpgid(0)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    asyncio.run(main())
