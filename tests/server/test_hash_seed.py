"""All supervised workers share the server's hash seed, and `perdure check` uses another."""

import os
import signal
from pathlib import Path

import pytest
from tests.sdk.connected_processes import Server, connected
from tests.server.supervised import supervised
from tests.support.command_line import run_perdure
from tests.support.polling import wait_for

pytestmark = pytest.mark.long

PROGRAM = """
import os
from perdure import Service, awakeable, step

shop = Service("Shop")

@step(process=True)
def in_process() -> tuple[int, str | None]:
    return hash("a"), os.environ.get("PYTHONHASHSEED")

@shop.handler
async def hashes() -> tuple[int, str | None]:
    own = hash("a"), os.environ.get("PYTHONHASHSEED")
    return own if await in_process() == own else (0, "the step's process differs")

def named(name: str):
    @step(name=name)
    async def visit() -> None: ...
    return visit

visits = {name: named(name) for name in "abcdefghijklmnop"}

@step
def note_tour() -> None:
    open(f"{__file__}.toured", "w").close()

@shop.handler
async def tour() -> None:
    for name in set(visits):
        await visits[name]()
    await note_tour()
    await awakeable(bool)
"""


@pytest.fixture
def program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    (file := tmp_path / "shop.py").write_text(PROGRAM)
    return file


def hashes(server: Server) -> list[object]:
    wait_for(lambda: server.admin("GET", "services")["services"], bool)
    return server.call("Shop/hashes")


def check(program: Path, server: Server, seed: str) -> str:
    words = ("check", program, "--server", server.admin_url)
    result = run_perdure(*words, environment={"PYTHONHASHSEED": seed}, code=None)
    assert result.returncode == 1, result
    return result.stdout


def test_local_and_remote_workers_share_a_hidden_seed(
    program: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = Server(program.parent / "data", str(program), "--processes", "1")
    first.start()
    try:
        expected = hashes(first)
        assert expected[1] is None
        first.admin("POST", "perdure/workers/reload")
        assert hashes(first) == expected
    finally:
        first.kill()
    second = Server(program.parent / "data")
    second.start()
    try:
        with connected(program, second.ingress_url) as supervisor:
            assert hashes(second) == expected
            supervisor.terminate()
            supervisor.wait(60)
        monkeypatch.setenv("PYTHONHASHSEED", "5")
        with connected(program, second.ingress_url):
            assert hashes(second)[1] == "5"
    finally:
        second.kill()


def test_check_blames_the_order_of_a_set_even_with_the_workers_seed(program: Path) -> None:
    server = Server(program.parent / "data", str(program), "--processes", "1")
    server.start()
    try:
        wait_for(lambda: server.admin("GET", "services")["services"], bool)
        server.call("Shop/tour/send")
        wait_for(Path(f"{program}.toured").exists, bool)
        seed = str(server.admin("GET", "perdure/workers/hash-seed")["seed"])
        report = check(program, server, seed)
        assert "replays correctly with the workers' hash seed" in report and seed not in report
    finally:
        server.kill()


def test_sighup_lets_a_remote_worker_finish_its_step(tmp_path: Path) -> None:
    with supervised(tmp_path, "run") as running:
        invocation, worker = running.begin("hold")
        running.supervisor.send_signal(signal.SIGHUP)
        os.kill(worker, signal.SIGHUP)
        running.release()
        assert running.supervisor.wait(60) == 0
        with connected(tmp_path / "shop.py", running.server.ingress_url):
            assert running.server.attach(invocation) == worker
