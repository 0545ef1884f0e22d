"""The server as a process: refused starts, shutdown, and its messages."""

import asyncio
import hashlib
import json
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.support.calls import NoResponse, request
from tests.support.child_process import ROOT
from tests.support.polling import until, wait_for
from tests.support.server_process import ServerProcess
from tests.system.process.driver import CrashRun, RunOptions
from tests.system.process.full_disk import SCENARIO_SECONDS
from tests.system.process.processes import EXIT_CONFIGURATION, EXIT_START
from tests.system.process.programs import (
    RUNNER,
    Awakeable,
    Op,
    Program,
    Sleep,
    Step,
    awakeable_value,
)

from perdure.storage.wal_format import decode_frame_header

pytestmark = pytest.mark.slow


@pytest.fixture
def run(tmp_path: Path) -> Iterator[CrashRun]:
    run = CrashRun(tmp_path, RunOptions(seed=0, kills=0), ServerProcess(tmp_path))
    yield run
    run.close()


@pytest.fixture
def server(run: CrashRun) -> ServerProcess:
    return run.server


def runner_program(name: str, *ops: Op) -> Program:
    return Program(name=name, service=RUNNER, key="", ops=ops or (Step(is_flaky=False),))


def refuse(server: ServerProcess) -> tuple[int, str]:
    """Starts a server that must not start. Returns the exit code and the output."""
    before = len(server.log_path.read_bytes()) if server.log_path.exists() else 0
    server.start()
    code = server.wait_exit()
    return code, server.log_path.read_bytes()[before:].decode()


def assert_refused(server: ServerProcess, *facts: str, code: int = EXIT_START) -> None:
    got, text = refuse(server)
    assert got == code, text
    assert "Traceback" not in text
    for fact in facts:
        assert fact in text, f"{fact!r} is not in: {text}"


def contents(folder: Path) -> dict[str, str]:
    """Returns hashes of all files in a folder, except lock files."""
    return {
        str(path.relative_to(folder)): hashlib.sha256(path.read_bytes()).hexdigest()
        for path in sorted(folder.rglob("*"))
        if path.is_file() and path.name not in ("LOCK", "lock.mdb")
    }


async def wait_line(run: CrashRun, kind: str, name: str) -> str:
    """Waits until the ledger has a line of this kind, and returns its value."""

    def read() -> list[str]:
        run.ledger.read_new()
        return [line.value for line in run.ledger.lines if (line.kind, line.name) == (kind, name)]

    return (await until(read, what=f"{kind} of {name} in the ledger"))[0]


def test_connections_leave_file_descriptors_for_the_log(run: CrashRun) -> None:
    """A shell allows 1,024 files unless asked for more; here it is fewer, to be quick."""
    run.server.command = ["sh", "-c", 'ulimit -Sn 120; exec "$0" "$@"', *run.server.command]

    async def scenario() -> None:
        await run.start()
        idle = [
            socket.create_connection(("127.0.0.1", run.server.ingress_port)) for _ in range(200)
        ]
        await run.call(runner_program("beside them"))
        for connection in idle:
            connection.close()
        run.server.check_alive()

    asyncio.run(scenario())


# --- Data directory -------------------------------------------------------------------------------


@pytest.mark.long
def test_second_process_on_data_directory_is_refused(run: CrashRun, tmp_path: Path) -> None:
    async def scenario() -> None:
        await run.start()
        await run.call(runner_program("before"))
        second = ServerProcess(tmp_path / "second")
        second.command = [*run.server.command, "--set", "lock-timeout=200ms"]
        holder = run.server.check_alive().pid
        assert_refused(second, "DIR0001", str(run.server.data), f"process {holder}")
        await run.call(runner_program("after"))
        run.check({})
        assert not run.violations

    asyncio.run(scenario())


@pytest.mark.long
def test_lock_is_released_after_kill(server: ServerProcess) -> None:
    async def scenario() -> None:
        server.start()
        await server.wait_healthy()
        server.kill()
        server.start()
        await server.wait_healthy()

    asyncio.run(scenario())


@pytest.mark.long
def test_newer_directory_format_is_refused(server: ServerProcess) -> None:
    make_directory(server)
    marker = server.data / "MARKER"
    document = json.loads(marker.read_text())
    marker.write_text(json.dumps({**document, "format": 99}))
    before = contents(server.data)
    assert_refused(server, "DIR0003", "format 99", "start the release that wrote it")
    assert contents(server.data) == before


@pytest.mark.long
def test_edited_marker_is_refused(server: ServerProcess) -> None:
    make_directory(server)
    marker = server.data / "MARKER"
    document = json.loads(marker.read_text())
    marker.write_text(json.dumps({**document, "generation": 77}))
    before = contents(server.data)
    assert_refused(server, "DIR0004", "MARKER")
    assert contents(server.data) == before


@pytest.mark.long
def test_missing_marker_is_refused(server: ServerProcess) -> None:
    make_directory(server)
    (server.data / "MARKER").unlink()
    before = contents(server.data)
    assert_refused(server, "DIR0004", "MARKER")
    assert contents(server.data) == before


@pytest.mark.long
def test_data_directory_of_another_cluster_is_refused(server: ServerProcess) -> None:
    make_directory(server)
    before = contents(server.data)
    server.command = [*server.command, "--cluster-name", "other"]
    assert_refused(server, "DIR0002", "'other'", "'n1'")
    assert contents(server.data) == before


@pytest.mark.long
def test_data_directory_of_another_node_is_refused(server: ServerProcess) -> None:
    make_directory(server)
    other = server.data.rename(server.base_dir / "n2")
    before = contents(other)
    server.command = [*server.command, "--node-name", "n2"]
    assert_refused(server, "DIR0002", "'n1'", "'n2'")
    assert contents(other) == before


def make_directory(server: ServerProcess) -> None:
    """Creates the data directory by starting and stopping the server."""

    async def scenario() -> None:
        server.start()
        await server.wait_healthy()
        assert server.terminate() == 0

    asyncio.run(scenario())


# --- Log ------------------------------------------------------------------------------------------


@pytest.mark.long
def test_damaged_log_is_refused_and_unchanged(run: CrashRun) -> None:
    async def write() -> None:
        await run.start()
        await asyncio.gather(*(run.call(runner_program(f"p{number}")) for number in range(60)))
        run.server.kill()

    async def read() -> None:
        run.server.start()
        await run.server.wait_healthy()
        await run.attach_all()
        run.check({})
        assert not run.violations

    asyncio.run(write())
    log, position = find_frame(run.server)
    flip(log, position)
    before = contents(run.server.data / "wal") | contents(run.server.data / "partitions")
    for _ in range(2):
        assert_refused(run.server, "LOG0001", f"wal/{log.name}", f"byte {position}")
        after = contents(run.server.data / "wal") | contents(run.server.data / "partitions")
        assert after == before
    flip(log, position)
    asyncio.run(read())


def find_frame(server: ServerProcess) -> tuple[Path, int]:
    """Returns the newest log file, and the offset at which a group starts in its second half."""
    log = max((server.data / "wal").glob("*.log"))
    content = log.read_bytes().rstrip(b"\0")
    starts = {}  # a later frame of a group can be aligned to a sector too
    for offset in range(0, len(content), 512):
        if header := decode_frame_header(content, offset):
            starts.setdefault(header.group_id, offset)
    position = min(offset for offset in starts.values() if offset >= len(content) // 2)
    assert 0 < position < len(content) - 4096, "there is a good deal of log behind the frame"
    return log, position


def flip(path: Path, position: int) -> None:
    with path.open("r+b") as file:
        file.seek(position + 20)
        byte = file.read(1)
        file.seek(position + 20)
        file.write(bytes([byte[0] ^ 0x40]))


# --- Stopping -------------------------------------------------------------------------------------


def test_sigterm_waits_for_running_requests(run: CrashRun) -> None:
    async def scenario() -> None:
        await run.start()
        in_flight = asyncio.create_task(
            run.call(runner_program("p", Step(is_flaky=False), Sleep(400)))
        )
        await wait_line(run, "seen", "p")
        process = run.server.check_alive()
        process.terminate()
        await in_flight
        assert run.statistics.retries == 0, "the response came before the end"
        assert run.server.wait_exit() == 0
        run.check({})
        assert not run.violations

    asyncio.run(scenario())


@pytest.mark.long
def test_sigterm_during_start(server: ServerProcess) -> None:
    """The lock is the first thing that a boot takes."""
    server.start()
    wait_for(lambda: server.check_alive() and (server.data / "LOCK").exists(), interval=0.001)
    assert server.terminate() == 0, server.log_tail()
    make_directory(server)


@pytest.mark.long
def test_sigterm_gives_up_waiting_after_shutdown_timeout(run: CrashRun) -> None:
    """The caller gets no response; the invocation goes on after the next start."""
    run.server.environment["PERDURE_SHUTDOWN_TIMEOUT"] = "300ms"
    program = runner_program("p", Awakeable())

    async def scenario() -> None:
        await run.start()
        submission = await run.send(program)
        path = f"/restate/invocation/{submission.invocation}/attach"
        waiting = asyncio.create_task(request(run.server.ingress_port, "GET", path))
        awakeable = await wait_line(run, "wake", "p")
        assert run.server.terminate() == 0
        try:
            response = await waiting
        except NoResponse:
            pass
        else:
            assert response.status == 503, response
        run.server.start()
        await run.server.wait_healthy()
        await run.post(f"/restate/awakeables/{awakeable}/resolve", awakeable_value("p", 0))
        await run.attach(submission)
        run.check({})
        assert not run.violations

    asyncio.run(scenario())


# --- HostProcess ---------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("name", ["ingress", "admin"])
def test_error_names_port_in_use(server: ServerProcess, name: str) -> None:
    port = server.ingress_port if name == "ingress" else server.admin_port
    with socket.create_server(("127.0.0.1", port)):
        assert_refused(server, "CONF0003", f"127.0.0.1:{port}", f"{name}.bind-address")
    make_directory(server)


def test_error_names_invalid_setting(server: ServerProcess) -> None:
    server.environment["PERDURE_SHUTDOWN_TIMEOUT"] = "soon"
    assert_refused(server, "CONF0001", "soon", code=EXIT_CONFIGURATION)
    assert not server.base_dir.exists()


def test_error_names_missing_configuration_file(server: ServerProcess, tmp_path: Path) -> None:
    file = tmp_path / "nothing.toml"
    server.command = [*server.command, "--config-file", str(file)]
    assert_refused(server, str(file), code=EXIT_CONFIGURATION)


if sys.platform == "linux":

    @pytest.mark.long
    def test_full_disk(tmp_path: Path) -> None:
        """In a mount namespace of its own (full_disk.py), with a file system of memory."""
        command = ["unshare", "--map-root-user", "--mount", sys.executable]
        done = subprocess.run(
            [*command, "-m", "tests.system.process.full_disk", str(tmp_path)],
            cwd=ROOT,
            capture_output=True,
            text=True,
            timeout=SCENARIO_SECONDS + 60,
        )
        assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.long
@pytest.mark.parametrize(
    ("setting", "tables", "reason"),
    [
        ("query.memory-bytes-max=16MiB", 5, "query.memory-bytes-max"),
        ("query.timeout=1s", 9, "query.timeout"),
    ],
)
def test_query_limits_from_settings(tmp_path: Path, setting: str, tables: int, reason: str) -> None:
    server = ServerProcess(tmp_path, flags=("--set", setting))
    numbers = "(values " + ", ".join(f"({number})" for number in range(20)) + ")"
    names = [f"t{number}" for number in range(tables)]
    product = ", ".join(f"{numbers} as {name} (x)" for name in names)
    columns = ", ".join(f"{name}.x as {name}x" for name in names)
    statement = f"select {columns} from {product} order by {names[-1]}x desc"

    async def run_statement() -> None:
        await server.wait_healthy()
        body = json.dumps({"query": statement}).encode()
        headers = {"content-type": "application/json"}
        response = await request(server.admin_port, "POST", "/query", body, headers)
        assert (response.status, json.loads(response.body)["restate_code"]) == (422, "SQL0002")
        assert reason in json.loads(response.body)["message"]
        assert (await request(server.admin_port, "GET", "/health")).status == 200

    server.start()
    try:
        asyncio.run(run_statement())
    finally:
        server.kill()
