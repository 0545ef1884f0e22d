"""The greeter and the demo in ``examples/`` work, in both languages."""

import subprocess
import sys
from pathlib import Path

import pytest
from tests.compatibility.conformance.http_client import CallOptions
from tests.compatibility.conformance.server import Server
from tests.compatibility.conformance.services import ROOT, install_packages, nodejs_binary
from tests.support.child_process import ChildProcess
from tests.support.polling import wait_for
from tests.support.ports import free_port, is_listening

TYPESCRIPT = ROOT / "examples" / "typescript"
LANGUAGES = pytest.mark.parametrize("language", ["python", "typescript"])


@pytest.mark.long
@LANGUAGES
def test_greeter(server: Server, tmp_path: Path, language: str) -> None:
    command = [sys.executable, "-m", "examples.python.greeter"]
    if language == "typescript":
        install_packages(TYPESCRIPT)
        command = [str(nodejs_binary()), str(TYPESCRIPT / "greeter.ts")]
    port = free_port()
    process = ChildProcess(command, {"PORT": str(port)}, tmp_path / "log", ROOT)
    process.start()
    try:
        wait_for(lambda: is_listening(port), what="greeter listening")
        assert server.admin.register(f"http://127.0.0.1:{port}").status == 201
        assert server.ingress.call("Greeter", "greet", "Ada").json() == "Hello, Ada!"
    finally:
        process.kill()


@pytest.mark.long
def test_demo(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "examples.demo", "--directory", str(tmp_path)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr + (tmp_path / "shop.log").read_text()
    assert "All checks passed." in done.stdout


@pytest.mark.long
@LANGUAGES
def test_checkout_demo(tmp_path: Path, language: str) -> None:
    command = [sys.executable, "-m", "examples.checkout_demo", "--directory", str(tmp_path)]
    if language == "typescript":
        install_packages(TYPESCRIPT)
        command.append("--typescript")
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    logs = "".join(path.read_text() for path in tmp_path.glob("*.log"))
    assert done.returncode == 0, done.stdout + done.stderr + logs
    assert "All checks passed." in done.stdout
    steps = (tmp_path / "steps.log").read_text().splitlines()
    assert [line for line in steps if line.startswith("step ")] == [
        "step reserve 2 tea",
        "step charge",
        "step ship",
    ]


@pytest.mark.slow
def test_door_with_the_own_sdk(server: Server, tmp_path: Path) -> None:
    port = free_port()
    program = str(ROOT / "examples" / "python" / "door.py")
    command = [sys.executable, "-m", "perdure", "run", program, "--port", str(port)]
    process = ChildProcess(command, {}, tmp_path / "log", ROOT)
    process.start()
    try:
        wait_for(lambda: is_listening(port), what="door listening")
        assert server.admin.register(f"http://127.0.0.1:{port}").status == 201
        assert server.ingress.call("Door", "do", "open", CallOptions(key="a")).json() == "open"
    finally:
        process.kill()
