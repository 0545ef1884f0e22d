"""``perdure up shop.py``: the server, and the handlers of a program beside it."""

import os
import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from shutil import rmtree
from urllib.error import HTTPError, URLError

import pytest
from tests.sdk.connected_processes import Server, ledger, write_program
from tests.support.command_line import run_perdure
from tests.support.polling import wait_for
from tests.support.ports import free_ports

pytestmark = pytest.mark.slow


@contextmanager
def up(folder: Path, program: Path, *options: str) -> Iterator[Server]:
    """Runs the command on ports that are the same at each start."""
    running = Server(folder / "data", str(program), "--processes", "1", *options)
    running.start()
    try:
        yield running
    finally:
        running.kill()


@pytest.mark.long
def test_one_command_runs_server_and_handlers(tmp_path: Path) -> None:
    program = write_program(tmp_path)
    with up(tmp_path, program) as node:
        _until_ready(node)
        assert node.call("Shop/version") == "v1"
        body = {"card": "7", "seconds": 3}
        sent = node.call("Shop/buy/send", body)["invocationId"]
        wait_for(lambda: ledger(tmp_path), lambda paid: paid == ["7"])
        handlers = _processes_of(tmp_path)
        assert len(handlers) == 1
        node.kill()
        wait_for(lambda: _processes_of(tmp_path), lambda found: not found)
        write_program(tmp_path, "v2")
        node.start()
        assert node.attach(sent) == "v2 2"
        (handler,) = _processes_of(tmp_path)
        os.kill(handler, signal.SIGKILL)
        assert node.call("Shop/version") == "v2"
    assert ledger(tmp_path) == ["7", "7 again"]


@pytest.mark.long
def test_a_program_that_cannot_be_imported_leaves_the_server_running(tmp_path: Path) -> None:
    program = tmp_path / "shop.py"
    program.write_text("import nothing_of_this_name\n")
    with up(tmp_path, program) as node:
        port = node.node_url
        waits = wait_for(lambda: _ready(port), lambda found: "nothing_of_this_name" in found)
        assert '"is_ready":false' in waits
        write_program(tmp_path)
        assert wait_for(lambda: _ready(port), lambda found: '"is_ready":true' in found)
        assert node.call("Shop/version") == "v1"


@pytest.mark.long
def test_calls_during_the_first_start_are_asked_to_repeat(tmp_path: Path) -> None:
    program = write_program(tmp_path)
    with up(tmp_path, program) as node, ThreadPoolExecutor(1) as thread:
        node.kill()
        rmtree(tmp_path / "data")  # with the services of the program
        starting = thread.submit(node.start)
        refusals, result = set[int](), None
        while result is None:
            try:
                result = node.call("Shop/version")
            except HTTPError as error:
                refusals.add(error.code)
                error.close()
            except URLError:
                assert not starting.done() or starting.exception() is None
        starting.result()
        assert (result, refusals) == ("v1", {503})


def test_processes_need_a_program() -> None:
    done = run_perdure("up", "--processes", "2", code=None)
    assert done.returncode == 2
    assert "perdure up shop.py" in done.stderr


def _processes_of(folder: Path) -> list[int]:
    """Returns the processes that serve the program in a folder."""
    command = ["pgrep", "-f", f"perdure run {folder}"]
    found = subprocess.run(command, capture_output=True, text=True, check=False)
    return [int(line) for line in found.stdout.split()]


def _ready(url: str) -> str:
    command = ["curl", "-s", f"{url}ready"]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout


@contextmanager
def _replicas(folder: Path, program: Path) -> Iterator[list[Server]]:
    """Three nodes that form a cluster, each with a process of the program."""
    secret = folder / "secret"
    secret.write_text("a secret of this test, which is long enough\n")
    places = {f"n{number}": f"127.0.0.1:{free_ports(2)}" for number in range(3)}
    members = ", ".join(f"{name}={place}" for name, place in places.items())
    nodes = [
        Server(
            folder / "data",
            *(str(program), "--processes", "1", "--node-name", name),
            *("--set", f"cluster.members={members}", "--set", f"cluster.bind-address={place}"),
            *("--set", f"cluster.secret-file={secret}"),
        )
        for name, place in places.items()
    ]
    try:
        with ThreadPoolExecutor(3) as threads:
            list(threads.map(Server.start, nodes))
        for node in nodes:
            _until_ready(node)
        yield nodes
    finally:
        for node in nodes:
            node.kill()


@pytest.mark.long
def test_replicas_of_a_program_are_a_cluster_that_is_updated_one_by_one(tmp_path: Path) -> None:
    """Code and nodes are new at once, and each order in flight is paid once."""
    program = write_program(tmp_path)
    cards = [f"card-{number}" for number in range(20)]
    with _replicas(tmp_path, program) as nodes:
        assert len(nodes[0].admin("GET", "perdure/partitions")["partitions"]) == 12  # the default
        sent = [nodes[0].call("Shop/buy/send", {"card": card, "seconds": 20}) for card in cards]
        write_program(tmp_path, "v2")
        for node in nodes:
            node.stop()
            node.start()
            _until_ready(node)
        results = {nodes[0].attach(each["invocationId"]) for each in sent}
        assert results <= {"v1 2", "v2 2"}
        assert nodes[0].call("Shop/version") == "v2"
    assert sorted(ledger(tmp_path)) == sorted([*cards, *(f"{card} again" for card in cards)])


@pytest.mark.long
def test_a_rolling_update_stops_at_a_program_that_cannot_be_imported(tmp_path: Path) -> None:
    """The node says so, and meanwhile its partitions use the handlers beside the others."""
    program = write_program(tmp_path)
    with _replicas(tmp_path, program) as nodes:
        program.write_text("import nothing_of_this_name\n")
        first = nodes[0]
        first.stop()
        first.start()
        waits = wait_for(
            lambda: _ready(first.node_url), lambda found: "nothing_of_this_name" in found
        )
        assert '"is_ready":false' in waits
        wait_for(lambda: _states(nodes[1]), lambda found: set(found) == {"alive"})
        moved = nodes[1].admin("PATCH", "perdure/partitions/0/lead?to=n0")
        assert moved["leader"] == "n0"
        assert {first.call("Shop/version") for _ in range(20)} == {"v1"}
        write_program(tmp_path, "v2")
        _until_ready(first)
        # A busy node passes calls on to the others, which still have the old code.
        wait_for(lambda: first.call("Shop/version"), lambda found: found == "v2")


@pytest.mark.long
def test_new_handler_works_through_every_node_after_the_first_is_updated(tmp_path: Path) -> None:
    program = write_program(tmp_path)
    with _replicas(tmp_path, program) as nodes:
        with program.open("a") as source:
            source.write("@shop.handler\nasync def echo(text: str) -> str:\n    return text\n")
        nodes[0].stop()
        nodes[0].start()
        _until_ready(nodes[0])
        for node in nodes:
            wait_for(partial(_is_served, node, "Shop/echo"), bool)
        # Distinct keys spread the calls over all partitions.
        for number, node in enumerate(nodes * 10):
            assert node.call("Shop/echo", "hello", key=str(number)) == "hello"


def _is_served(node: Server, handler: str) -> bool:
    try:
        node.call(f"{handler}/send", "hello")
    except HTTPError as error:
        error.close()
        return False
    return True


def _states(node: Server) -> list[str]:
    return [each["state"] for each in node.admin("GET", "perdure/nodes")["nodes"]]


def _until_ready(node: Server) -> None:
    wait_for(lambda: _ready(node.node_url), lambda found: '"is_ready":true' in found)
