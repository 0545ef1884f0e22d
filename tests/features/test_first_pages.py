"""The first pages of the documentation work as written: README.md and docs/quickstart.md.

Only the ports are others, and the first purchase sleeps for less time. It has to sleep for longer
than calls may take while the server stops.
"""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from tests.compatibility.conformance.http_client import HttpClient, Response
from tests.support.child_process import ChildProcess
from tests.support.polling import wait_for
from tests.support.ports import free_port

ROOT = Path(__file__).resolve().parent.parent.parent


class Reader:
    """Does what a page says, starting in a checkout."""

    def __init__(self, page: str, home: Path) -> None:
        self.page = (ROOT / page).read_text()
        checkout = home / "perdure"
        checkout.mkdir()
        shutil.copy(ROOT / "pyproject.toml", checkout)  # pytest also finds it from a subfolder
        script = f"{self._line('^mkdir')} && pwd"
        output = subprocess.check_output(["sh", "-c", script], cwd=checkout, text=True)
        self.folder = folder = Path(output.strip())
        self._port = free_port()
        admin_port = free_port()
        self._environment = {"PERDURE_ADMIN_URL": f"http://127.0.0.1:{admin_port}"}
        command = self._line("perdure dev")
        places = ("ingress-address", self._port), ("admin-address", admin_port)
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
        wait_for(lambda: not self._server.is_running, what="`perdure dev` has ended")

    def kill(self) -> None:
        self._server.kill()

    @property
    def output(self) -> str:
        return self._server.log.read_text() if self._server.log.exists() else ""

    @property
    def _starts(self) -> int:
        return self.output.count("can be called")

    def run(self, pattern: str, invocation: str = "") -> str:
        """Runs the ``perdure`` command that matches a pattern, and returns its output."""
        done = subprocess.run(
            self._command(pattern, invocation),
            cwd=self.folder,
            env=os.environ | self._environment,
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout.strip()

    def in_background(self, pattern: str) -> ChildProcess:
        log = self.folder / "background.txt"
        return ChildProcess(self._command(pattern), self._environment, log, self.folder)

    def curl(self, awakeable: str) -> Response:
        """Sends the request of the page's ``curl`` command."""
        _, url, option, body = shlex.split(self._line("^curl").replace("sign_1…", awakeable))
        assert option == "--json"
        client = HttpClient(f"http://127.0.0.1:{self._port}")
        return client.send_json("POST", url.removeprefix("localhost:8080"), json.loads(body))

    def test(self) -> None:
        """Runs the tests that were saved, as ``pytest`` does."""
        command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider"]
        done = subprocess.run(command, cwd=self.folder, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        assert "configfile" not in done.stdout, "our settings need plugins that readers don't have"

    def _command(self, pattern: str, invocation: str = "") -> list[str]:
        line = self._line(pattern).replace("inv_1…", invocation)
        return [sys.executable, "-m", *shlex.split(line, comments=True)]

    def _line(self, pattern: str) -> str:
        lines = "".join(self._blocks("shell")).splitlines()
        (line,) = (line for line in lines if re.search(pattern, line))
        return line

    def _blocks(self, language: str) -> list[str]:
        return re.findall(rf"```{language}\n(.*?)```", self.page, re.DOTALL)


def test_opening_example_of_the_readme(durable, capsys) -> None:
    source = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)[0]
    names = {"__name__": __name__}
    exec(source, names)

    durable.run(names["start"], "ada@example.com")

    assert capsys.readouterr().out.splitlines() == [
        "To ada@example.com: Welcome",
        "To ada@example.com: Your trial has ended",
    ]


@pytest.mark.slow
@pytest.mark.smoke
def test_readme(tmp_path: Path) -> None:
    reader = Reader("README.md", tmp_path)
    reader.save('Service("Shop")', instead=("sleep(10)", "sleep(5)"))
    reader.save("def test_purchase")
    purchase = reader.in_background("^perdure call")
    reader.start()
    try:
        purchase.start()
        wait_for(lambda: "charging 990 cents to 4242" in reader.output, what="the card is charged")
        wait_for(lambda: "Started" in purchase.log.read_text(), what="the call is accepted")
        reader.press_ctrl_c()
        reader.start()
        wait_for(lambda: not purchase.is_running, what="the first call has returned")
        assert '"payment 1, 9 left"' in purchase.log.read_text()
        assert json.loads(reader.run("^perdure call")) == "payment 1, 9 left"
        assert reader.output.count("charging") == 1
    finally:
        purchase.kill()
        reader.kill()
    reader.test()


@pytest.mark.slow
def test_quickstart(tmp_path: Path) -> None:
    reader = Reader("docs/quickstart.md", tmp_path)
    reader.save('Service("Shop")')
    reader.save("def test_approved_purchase")
    reader.start()
    try:
        assert reader.run("Cart/ada/add") == "1"
        invocation = reader.run("--send")
        wait_for(lambda: "Approval: sign_1" in reader.output, what="the manager is asked")
        reader.press_ctrl_c()
        reader.start()
        (approval,) = re.findall(r"sign_1\S+", reader.output)
        assert "ask_manager" in reader.run("invocations describe", invocation)
        assert reader.curl(approval).status == 202
        assert json.loads(reader.run("order-1$")) == "2 in the cart of ada"
    finally:
        reader.kill()
    reader.test()
