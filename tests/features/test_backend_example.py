"""docs/python/backend.md shows the code of examples/python/backend, and that survives `kill -9`."""

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from textwrap import indent

import pytest
from tests.compatibility.conformance.http_client import HttpClient
from tests.integrations.postgres.database import Database, find_programs
from tests.support.child_process import ChildProcess, clean_environment
from tests.support.polling import wait_for
from tests.support.ports import free_port

ROOT = Path(__file__).resolve().parent.parent.parent
EXAMPLE = ROOT / "examples/python/backend"
PAGE = ROOT / "docs/python/backend.md"
_READY = {"perdure": "can be called", "uvicorn": "Uvicorn running"}


def test_page_shows_the_code_of_the_example() -> None:
    code = "\n".join(path.read_text() for path in EXAMPLE.glob("*.py"))
    for block in re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL):
        assert block in code or indent(block, "    ") in code, block


class Shop:
    """The processes that the page starts, with ports of their own."""

    def __init__(self, folder: Path, database: Database) -> None:
        shutil.copytree(EXAMPLE, folder, dirs_exist_ok=True)
        ingress, admin, web = (f"127.0.0.1:{free_port()}" for _ in range(3))
        self.folder, self.web = folder, HttpClient(f"http://{web}")
        self.environment = {
            "PATH": f"{find_programs()}{os.pathsep}{os.environ['PATH']}",
            "PGHOST": database.properties["host"],
            "PGUSER": database.properties["user"],
            "BANK_URL": f"http://{web}/bank",
            "BANK_WEBHOOK": f"http://{ingress}/perdure/webhooks/bank",
            "PERDURE_ADMIN_URL": f"http://{admin}",
            "PERDURE_INGRESS_URL": f"http://{ingress}",
        }
        self.processes: dict[str, ChildProcess] = {}
        self._addresses = {
            "perdure": ["--ingress-address", ingress, "--admin-address", admin],
            "uvicorn": ["--port", web.partition(":")[2]],
        }

    def follow_page(self) -> None:
        script = "".join(re.findall(r"```shell\n(.*?)```", PAGE.read_text(), re.DOTALL))
        for line in script.replace("\\\n", "").splitlines():
            match words := shlex.split(line):
                case ["pip" | "cd", *_]:
                    pass
                case ["export", *variables]:
                    self.environment.update(each.split("=", 1) for each in variables)
                case ["perdure" as name, "dev", *_] | ["uvicorn" as name, *_]:
                    command = [sys.executable, "-m", *words, *self._addresses[name]]
                    log = self.folder / f"{name}.txt"
                    self.processes[name] = ChildProcess(command, self.environment, log, self.folder)
                    self.start(name)
                case ["perdure", *_]:
                    self._run(sys.executable, "-m", *words)
                case ["python", *arguments]:
                    self._run(sys.executable, *arguments)
                case _:
                    self._run(*words)

    def start(self, name: str) -> None:
        process = self.processes[name]
        process.log.write_text("")
        process.start()
        wait_for(
            lambda: process.check_alive() and _READY[name] in process.log.read_text(),
            what=f"{name} is ready",
        )

    def kill(self) -> None:
        for process in self.processes.values():
            process.kill()

    def wait_for_status(self, order: str, status: str) -> None:
        wait_for(lambda: self.web.get(f"/orders/{order}").json() == status, what=status)

    def _run(self, *command: str) -> None:
        environment = {**clean_environment(), **self.environment}
        subprocess.run(command, cwd=self.folder, env=environment, check=True)


@pytest.fixture
def shop(tmp_path: Path, request: pytest.FixtureRequest) -> Shop:
    database = Database()
    request.addfinalizer(database.remove)
    shop = Shop(tmp_path, database)
    request.addfinalizer(shop.kill)
    return shop


@pytest.mark.slow
def test_orders_continue_after_everything_was_killed(shop: Shop) -> None:
    shop.follow_page()
    assert shop.web.send_json("POST", "/orders/1/approval", True).status == 404
    order = {"tenant": "acme", "item": "car", "cents": 200_000}
    assert shop.web.send_json("PUT", "/orders/1", order).status == 202
    assert shop.web.send_json("PUT", "/orders/1", order).status == 409
    shop.wait_for_status("1", "needs approval")

    shop.processes["perdure"].kill()
    assert shop.web.send_json("PUT", "/orders/2", {**order, "cents": 990}).status == 202
    shop.kill()
    shop.start("uvicorn")
    shop.start("perdure")

    assert shop.web.send_json("POST", "/orders/1/approval", True).status == 200
    for id, approval in {"1": ["needs approval"], "2": []}.items():
        shop.wait_for_status(id, "needs payment")
        assert shop.web.request("POST", f"/bank/payments/{id}").json() == "Thank you."
        shop.wait_for_status(id, "paid")
        events = shop.web.get(f"/orders/{id}/progress").body.decode()
        assert re.findall(r'"(needs \w+|paid)"', events) == [*approval, "needs payment", "paid"]
