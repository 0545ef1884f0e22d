"""The first pages of the documentation work as written: README.md and docs/quickstart.md.

Only the ports are others, and the first purchase sleeps for less time. It has to sleep for longer
than calls may take while the server stops.
"""

import os
import re
import shlex
import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest
from tests.conformance.http_client import HttpClient, Response
from tests.support.child_process import ChildProcess
from tests.support.polling import wait_for
from tests.support.ports import free_port

ROOT = Path(__file__).resolve().parent.parent.parent


class Reader:
    """Does what a page says, in an empty folder."""

    def __init__(self, page: str, folder: Path) -> None:
        self.page = (ROOT / page).read_text()
        self.folder = folder
        self._port = free_port()
        command = next(block for block in self._blocks("shell") if block.startswith("perdure up"))
        places = ("ingress-address", self._port), ("admin-address", 0), ("bind-address", 0)
        ports = " ".join(f"--{name} 127.0.0.1:{port}" for name, port in places)
        self._server = ChildProcess(
            [sys.executable, "-m", *shlex.split(f"{command} {ports}")],
            {},
            folder / "output.txt",
            folder,
        )

    def save(self, text: str, instead: tuple[str, str] = ("", "")) -> None:
        """Saves the block of Python that contains a text, under the name that the page says."""
        (block,) = (block for block in self._blocks("python") if text in block)
        names = re.findall(r"`(\w+\.py)`", self.page[: self.page.index(block)])
        assert instead[0] in block
        (self.folder / names[-1]).write_text(block.replace(*instead))

    def start(self) -> None:
        started = self._starts + 1
        self._server.start()

        def can_be_called() -> bool:
            assert self._server.is_running and "Traceback" not in self.output, self.output
            return self._starts == started

        wait_for(can_be_called, what="the services can be called")

    def press_ctrl_c(self) -> None:
        os.killpg(self._server.process_id, signal.SIGINT)
        wait_for(lambda: not self._server.is_running, what="`perdure up` has ended")

    def kill(self) -> None:
        self._server.kill()

    @property
    def output(self) -> str:
        return self._server.log.read_text() if self._server.log.exists() else ""

    @property
    def _starts(self) -> int:
        return self.output.count("can be called.")

    def call(self, text: str, **instead: str) -> Response:
        """Sends the request of the ``curl`` command that contains a text."""
        lines = "\n".join(self._blocks("shell")).splitlines()
        (line,) = (line for line in lines if line.startswith("curl") and text in line)
        for placeholder, value in instead.items():
            line = line.replace(f"{placeholder}_1…", value)
        url, *options = shlex.split(line)[1:]
        given = dict(zip(options[::2], options[1::2], strict=True))
        headers = {"content-type": "application/json"} if "--json" in given else {}
        if "-H" in given:
            name, _, value = given["-H"].partition(": ")
            headers[name] = value
        body = given["--json"].encode() if "--json" in given else None
        client = HttpClient(f"http://127.0.0.1:{self._port}")
        path = url.removeprefix("localhost:8080")
        return client.request("GET" if body is None else "POST", path, body, headers)

    def test(self) -> None:
        """Runs the tests that were saved, as ``pytest`` does."""
        command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider"]
        done = subprocess.run(command, cwd=self.folder, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr

    def _blocks(self, language: str) -> list[str]:
        return re.findall(rf"```{language}\n(.*?)```", self.page, re.DOTALL)


@pytest.mark.slow
@pytest.mark.smoke
def test_readme(tmp_path: Path) -> None:
    reader = Reader("README.md", tmp_path)
    reader.save('Service("Shop")', instead=("sleep(10)", "sleep(5)"))
    reader.save("def test_purchase")
    reader.start()
    try:
        purchase = threading.Thread(target=reader.call, args=["/Shop/buy"])
        purchase.start()
        wait_for(lambda: "charging 990 cents to 4242" in reader.output, what="the card is charged")
        reader.press_ctrl_c()
        purchase.join()
        reader.start()
        assert reader.call("/Shop/buy").json() == "payment 1, 9 left"
        assert reader.output.count("charging") == 1
    finally:
        reader.kill()
    reader.test()


@pytest.mark.slow
def test_quickstart(tmp_path: Path) -> None:
    reader = Reader("docs/quickstart.md", tmp_path)
    reader.save('Service("Shop")')
    reader.save("def test_approved_purchase")
    reader.start()
    try:
        assert reader.call("/Cart/ada/add").json() == 1
        invocation = reader.call("/Shop/buy/send").json()["invocationId"]
        wait_for(lambda: "Approval: sign_1" in reader.output, what="the manager is asked")
        reader.press_ctrl_c()
        reader.start()
        (approval,) = re.findall(r"sign_1\S+", reader.output)
        assert reader.call("/resolve", sign=approval).status == 202
        assert reader.call("/attach", inv=invocation).json() == "2 in the cart of ada"
        assert reader.call("/Shop/buy --json").json() == "2 in the cart of ada"
    finally:
        reader.kill()
    reader.test()
