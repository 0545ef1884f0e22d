"""The services with Restate's SDKs in docs/languages.md work as written.

Only the port differs. Each service is started with the commands on the page.
"""

import os
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest
from tests.compatibility.conformance.http_client import CallOptions
from tests.compatibility.conformance.server import Server
from tests.compatibility.conformance.services import LANGUAGES, ROOT, prepare
from tests.support.child_process import ChildProcess
from tests.support.polling import wait_for
from tests.support.ports import free_port, is_listening

PAGE = ROOT / "docs/languages.md"
START_TIMEOUT_S = 300.0


@dataclass(frozen=True, slots=True)
class FirstService:
    """A service on the page. ``start`` is part of the commands that start it."""

    language: str
    file: str
    start: str


FIRST_SERVICES = [
    FirstService("python", "cart.py", "hypercorn cart:app"),
    FirstService("typescript", "cart.ts", "node cart.ts"),
    FirstService("go", "greeter.go", "go mod init greeter"),
    FirstService("go", "cart.go", "go mod init cart"),
    FirstService("java", "src/main/java/Greeter.java", " Greeter\n"),
    FirstService("java", "src/main/java/Cart.java", " Cart\n"),
]


def code_of(file: str, page: str) -> str:
    """Returns the code block that follows the name of a file."""
    found = re.search(rf"`{re.escape(file)}`[^`]*:\n\n```\w+\n(.*?)```", page, re.DOTALL)
    assert found, f"no code of {file}"
    return found[1]


def commands_with(text: str, page: str) -> str:
    """Returns the block of shell commands that contains a text."""
    blocks = re.findall(r"```shell\n(.*?)```", page, re.DOTALL)
    return next(block for block in blocks if text in block)


@pytest.mark.slow
@pytest.mark.parametrize(
    "service",
    [
        pytest.param(each, id=f"{each.language}-{Path(each.file).stem.lower()}")
        for each in FIRST_SERVICES
        if each.language in LANGUAGES
    ],
)
def test_first_service(server: Server, tmp_path: Path, service: FirstService) -> None:
    page, port = PAGE.read_text(), free_port()
    file = tmp_path / service.file
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(code_of(service.file, page).replace("9080", str(port)))
    prepare(service.language)
    if service.language == "typescript":
        packages = ROOT / "tests/compatibility/conformance/typescript/node_modules"
        (tmp_path / "node_modules").symlink_to(packages)
    if service.language == "java":
        (tmp_path / "pom.xml").write_text(code_of("pom.xml", page))
    commands = commands_with(service.start, page).replace("9080", str(port))
    environment = {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    if service.language == "go":
        # Takes the modules from the cache that ``prepare`` has filled, so no registry can fail.
        modules = subprocess.check_output(["go", "env", "GOMODCACHE"], text=True).strip()
        environment |= {"GOPROXY": f"file://{modules}/cache/download", "GOSUMDB": "off"}
    process = ChildProcess(["bash", "-ec", commands], environment, tmp_path / "log", tmp_path)
    process.start()
    try:

        def is_started() -> bool:
            assert process.is_running, process.log_tail()
            return is_listening(port)

        wait_for(is_started, what=f"{service.file} is listening", timeout=START_TIMEOUT_S)
        assert server.admin.register(f"http://127.0.0.1:{port}", force=True).status == 201
        if "greeter" in service.file.lower():
            assert server.ingress.call("Greeter", "greet", "Ada").json() == "Hello, Ada!"
        else:
            cart = CallOptions(key=service.language)
            assert server.ingress.call("Cart", "add", "tea", cart).json() == 1
            assert server.ingress.call("Cart", "add", "pot", cart).json() == 2
    finally:
        process.kill()
