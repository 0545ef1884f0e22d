"""A node on a platform that routes one port, checks health there, and overlaps its instances."""

import http.client
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from tests.sdk.connected_processes import write_program
from tests.support.polling import DEADLINE_SECONDS, wait_for
from tests.support.ports import free_port
from tools.repository import ROOT

from perdure.cli import exit_codes

pytestmark = pytest.mark.slow


@contextmanager
def _instance(
    log: Path, port: int, *words: str, access: str = "closed"
) -> Iterator[subprocess.Popen[bytes]]:
    command = [sys.executable, "-m", "perdure", "server", *words, "--base-dir", "data"]
    command += ["--admin-address", "127.0.0.1:0", "--bind-address", "127.0.0.1:0"]
    environment = {**os.environ, "PORT": str(port), "PERDURE_INGRESS__ACCESS": access}
    with (
        log.open("w") as output,
        subprocess.Popen(command, cwd=log.parent, env=environment, stderr=output) as process,
    ):
        try:
            yield process
        finally:
            process.terminate()


def _get(port: int, path: str = "/ready", method: str = "GET") -> tuple[int, bytes]:
    with closing(
        http.client.HTTPConnection("127.0.0.1", port, timeout=DEADLINE_SECONDS)
    ) as connection:
        try:
            connection.request(method, path)
            response = connection.getresponse()
        except ConnectionError:
            return 0, b""
        return response.status, response.read()


def _wait_until_ready(port: int) -> None:
    wait_for(lambda: _get(port), lambda found: found[0] == 200)


def _wait_until_logged(log: Path, text: str) -> None:
    wait_for(log.read_text, lambda found: text in found)


def test_ingress_is_not_ready_until_the_program_can_be_imported(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text("import private_module")
    log, port = tmp_path / "log", free_port()
    with _instance(log, port, "shop.py", "--processes", "1"):
        _wait_until_logged(log, "No module named")
        status, body = _get(port)
        assert status == 503
        assert b"private_module" not in body
        assert _get(port, "/restate/health")[0] == 200
        write_program(tmp_path)
        _wait_until_ready(port)
        assert _get(port, "/ready/?probe=1", "HEAD")[0] == 200
        assert _get(port, "/Shop/version", "POST")[0] == 401
        assert _get(port, "/ready/handler")[0] == 401
    assert "config.port.loopback" in log.read_text()


def test_documented_command_needs_no_shell(tmp_path: Path) -> None:
    lines = (ROOT / "docs" / "deploying.md").read_text().splitlines()
    (command,) = [line.split() for line in lines if "--base-dir /data" in line]
    assert command[:2] == ["perdure", "server"]
    write_program(tmp_path)
    port = free_port()
    with _instance(tmp_path / "log", port, *command[2:], "--processes", "1", access="auto"):
        _wait_until_ready(port)
        assert _get(port, "/Shop/version", "POST")[0] == 401


@pytest.mark.long
def test_new_instance_takes_over_when_the_old_one_has_stopped(tmp_path: Path) -> None:
    log, port = tmp_path / "new", free_port()
    with _instance(tmp_path / "old", port) as old:
        _wait_until_ready(port)
        with _instance(log, port):
            _wait_until_logged(log, "data.locked")
            old.terminate()
            assert old.wait(DEADLINE_SECONDS) == 0
            _wait_until_ready(port)


@pytest.mark.long
def test_wait_for_the_lock_ends_with_a_signal_or_the_timeout(tmp_path: Path) -> None:
    log, port = tmp_path / "new", free_port()
    with _instance(tmp_path / "old", port):
        _wait_until_ready(port)
        with _instance(log, port) as new:
            _wait_until_logged(log, "data.locked")
            new.terminate()
            assert new.wait(DEADLINE_SECONDS) == 0
        with _instance(log, port, "--set", "lock-timeout=100ms") as new:
            assert new.wait(DEADLINE_SECONDS) == exit_codes.START
        assert _get(port)[0] == 200
