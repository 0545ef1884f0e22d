"""docs/python/backend.md shows the code of examples/python/backend, and that survives `kill -9`."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from textwrap import indent

import pytest
from tests.conformance.http_client import HttpClient
from tests.support.child_process import ChildProcess
from tests.support.polling import wait_for
from tests.support.ports import free_port

ROOT = Path(__file__).resolve().parent.parent.parent
EXAMPLE = ROOT / "examples/python/backend"
PAGE = ROOT / "docs/python/backend.md"
_READY = "can be called"


def test_page_shows_the_code_of_the_example() -> None:
    code = "\n".join(path.read_text() for path in EXAMPLE.glob("*.py"))
    for block in re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL):
        assert block in code or indent(block, "    ") in code, block


class Shop:
    """The processes that the page starts, with ports of their own."""

    def __init__(self, folder: Path) -> None:
        shutil.copytree(EXAMPLE, folder, dirs_exist_ok=True)
        ingress, admin, web = (f"127.0.0.1:{free_port()}" for _ in range(3))
        self.folder, self.web = folder, HttpClient(f"http://{web}")
        self.environment = {
            "BANK_SECRET": "whsec_c2VjcmV0",
            "BANK_URL": f"http://{web}/bank",
            "BANK_WEBHOOK": f"http://{ingress}/perdure/webhooks/bank",
            "PERDURE_ADMIN_URL": f"http://{admin}",
            "PERDURE_INGRESS_URL": f"http://{ingress}",
        }
        addresses = ["--ingress-address", ingress, "--admin-address", admin]
        self.server = self._process(folder, "perdure", "dev", "purchases.py", *addresses)
        self.site = self._process(folder, "uvicorn", "web:app", "--port", web.partition(":")[2])

    def set_up(self) -> None:
        """Does what the page says, up to the start of both processes."""
        self._run("database.py")
        self.start()
        (create,) = re.findall(r"^perdure (webhooks .*?[^\\])\n", PAGE.read_text(), re.M | re.S)
        words = re.findall(r"'[^']+'|[^\s\\]+", create)
        self._run("-m", "perdure", *(word.strip("'") for word in words))

    def start(self) -> None:
        starts = self.server.log.read_text().count(_READY) if self.server.log.exists() else 0
        self.server.start()
        self.site.start()
        wait_for(lambda: self.server.log.read_text().count(_READY) > starts, what=_READY)
        wait_for(lambda: is_there(self.web, "/"), what="the web application is up")

    def kill(self) -> None:
        self.server.kill()
        self.site.kill()

    def status(self, order: str) -> str:
        return str(self.web.get(f"/orders/{order}").json())

    def _process(self, folder: Path, *command: str) -> ChildProcess:
        log = folder / f"{command[0]}.txt"
        return ChildProcess([sys.executable, "-m", *command], self.environment, log, folder)

    def _run(self, *command: str) -> None:
        environment = {**os.environ, **self.environment}
        subprocess.run([sys.executable, *command], cwd=self.folder, env=environment, check=True)


def is_there(address: HttpClient, path: str) -> bool:
    try:
        return address.get(path).status == 200
    except OSError:
        return False


@pytest.mark.slow
def test_order_goes_on_after_everything_was_killed(tmp_path: Path) -> None:
    shop = Shop(tmp_path)
    try:
        shop.set_up()
        assert shop.web.send_json("POST", "/orders/1/approval", True).status == 404
        order = {"tenant": "acme", "item": "car", "cents": 200_000}
        assert shop.web.send_json("PUT", "/orders/1", order).status == 202
        wait_for(lambda: shop.status("1") == "needs approval", what="it needs approval")
        shop.kill()
        shop.start()
        assert shop.web.send_json("POST", "/orders/1/approval", True).status == 200
        wait_for(lambda: shop.status("1") == "needs payment", what="it needs payment")
        assert shop.web.request("POST", "/bank/payments/1").json() == "Thank you."
        wait_for(lambda: shop.status("1") == "paid", what="it is paid")
    finally:
        shop.kill()
