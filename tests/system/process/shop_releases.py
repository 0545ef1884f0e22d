"""A web shop, with the tools to edit, check and deploy it, for ``test_year_of_releases.py``.

Every order waits twice, so a release meets each earlier release's orders at two places. All side
effects are written to a ledger, which outlives the releases.
"""

import ast
import json
import re
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from tempfile import mkdtemp
from textwrap import dedent
from typing import Any

from tests.sdk.connected_processes import Server
from tests.support.child_process import ChildProcess
from tests.support.command_line import PERDURE, run_perdure
from tests.support.polling import wait_for

FIRST_RELEASE = """
import os
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from django.conf import settings
from perdure import Object, Service, State, changed, handler, signal, state, step

backend = {"BACKEND": "perdure.django.Backend", "OPTIONS": {"url": os.environ["SHOP_SERVER"]}}
settings.configure(INSTALLED_APPS=["perdure.django"], TASKS={"default": backend})

from perdure.django import task_options
try:
    from django.tasks import task
except ImportError:
    from django_tasks import task

def record(order: str, effect: str) -> None:
    with open(os.environ["SHOP_LEDGER"], "a") as ledger:
        ledger.write(f"{order}: {effect}\\n")

@step
def reserve(order: str) -> None:
    record(order, "reserve")

@step
def fax(order: str) -> None:
    record(order, "fax")

@step
def charge(order: str) -> int:
    record(order, "charge")
    return 990

@step
def email(order: str, news: str) -> None:
    record(order, f"email {news}")

@task
def survey(order: str) -> None:
    record(order, "survey")

@step
def plan_survey(order: str) -> None:
    survey.using(run_after=datetime.now(UTC) + timedelta(days=365)).enqueue(order)

async def notify(order: str, news: str) -> None:
    await email(order, news)

class Sales(Object):
    total = state(0)

    @handler
    async def add(self, orders: int) -> int:
        self.total += orders
        return self.total

shop = Service("Shop")

@shop.handler
async def buy(order: str) -> None:
    await reserve(order)
    await fax(order)
    await plan_survey(order)
    await charge(order)
    await notify(order, "ordered")
    await signal("packed", bool)
    await notify(order, "packed")
    await signal("delivered", bool)
    await Sales("all").add(1)

from perdure.django.handlers import app
"""
# Each release finishes one order of every earlier release, and some must still be waiting at the
# end of the year.
_ORDERS_PER_RELEASE = 13


@dataclass
class _Order:
    name: str
    invocation: str
    awaited: list[str]


class Shop:
    """A developer's working copy of the shop, and the production system that it is deployed to.

    Attributes:
        effects: The side effects that orders are expected to have if they are placed from now on.
        to_input: Turns an order's name into the request that the shop's website sends.
        releases: The source code of each release.
    """

    def __init__(self, folder: Path, server: Server) -> None:
        self.file, self.source = "shop.py", FIRST_RELEASE
        self.effects: set[str] = set()
        self.to_input: Callable[[str], object] = str
        self.releases: dict[str, str] = {}
        self.expected_ledger = Counter[str]()
        self.orders_placed = 0
        self._folder, self._server = folder, server
        self._ledger = folder / "ledger"
        self._ledger.touch()
        self._variables = {"SHOP_SERVER": server.ingress_url, "SHOP_LEDGER": str(self._ledger)}
        self._workers: list[ChildProcess] = []
        self._waiting: dict[str, list[_Order]] = {}

    def close(self) -> None:
        for worker in self._workers:
            worker.stop()

    # --- Editing ----------------------------------------------------------------------------------

    def edit(self, diff: str) -> None:
        """Applies a diff. Blank lines separate its hunks, each of which must match one place."""
        for hunk in dedent(diff).strip("\n").split("\n\n"):
            lines = hunk.splitlines()
            old = "".join(f"\n{line[2:]}" for line in lines if line[0] != "+")
            new = "".join(f"\n{line[2:]}" for line in lines if line[0] != "-")
            assert self.source.count(f"{old}\n") == 1, f"{old}\n\nisn't unique in:{self.source}"
            self.source = self.source.replace(f"{old}\n", f"{new}\n")

    def rename(self, **names: str) -> None:
        """Renames functions as an editor would, leaving strings alone."""
        for old, new in names.items():
            self.source = re.sub(rf"\b{old}(?=[.(])", new, self.source)

    def delete_lines(self, text: str) -> None:
        lines = self.source.splitlines(keepends=True)
        self.source = "".join(line for line in lines if text not in line)

    def keep_previous(self, handler: str, *, of: str, name: str) -> None:
        """Pastes a handler from the release ``of`` directly below its current definition."""
        current, old = (_find_function(each, handler) for each in (self.source, self.releases[of]))
        pasted = f"@{handler}.previous\n{old.replace(handler, name, 1)}"
        self.source = self.source.replace(current, f"{current}\n\n{pasted}")

    def delete_previous(self, handler: str, name: str) -> None:
        definition = _find_function(self.source, name)
        self.source = self.source.replace(f"@{handler}.previous\n{definition}\n\n", "")

    # --- Checking and deploying -------------------------------------------------------------------

    def check_fails(self, *remedies: str) -> None:
        """Asserts that ``perdure check`` rejects the working copy, and suggests these remedies."""
        report = self._check(exit_code=1)
        assert all(remedy in report for remedy in remedies), report

    def find_deletable(self) -> set[str]:
        """Asks ``perdure check`` which old branches, guards and previous definitions can go."""
        report = json.loads(self._check("--json"))
        return {each["name"] for each in report["guards"] + report["definitions"] if each["can_go"]}

    def release(self, name: str, *options: str) -> None:
        """Checks and deploys the working copy, and then does a month's business on it."""
        report = json.loads(self._check("--json", "--strict"))
        assert report["differences"] == []
        assert report["journals"] >= sum(map(len, self._waiting.values()))
        self._replace_worker(name, options)
        self.releases[name] = self.source
        self._waiting[name] = [self._place(f"{name} {n}") for n in range(_ORDERS_PER_RELEASE)]
        for release, orders in self._waiting.items():
            if release != name:
                self._finish(orders.pop(0))
            self._advance(orders[0])
        self._wait_until_idle()

    def background_check_passes(self) -> None:
        """Waits for the server's own check of the latest release, which must find nothing."""
        (report,) = wait_for(
            lambda: self._server.admin("GET", "perdure/checks")["checks"],
            lambda reports: [each["state"] for each in reports] == ["done"],
        )
        assert report["checked"] > 0 and report["findings"] == []

    def _build(self) -> Path:
        """Copies the working copy to a new directory, like the build of a container image."""
        folder = Path(mkdtemp(prefix="build-", dir=self._folder))
        (folder / self.file).write_text(self.source)
        return folder

    def _check(self, *options: str, exit_code: int = 0) -> str:
        words = ("check", self.file, "--server", self._server.admin_url, *options)
        result = run_perdure(*words, cwd=self._build(), environment=self._variables, code=None)
        print(result.stdout, result.stderr)  # pytest shows this if the test fails
        assert result.returncode == exit_code
        return result.stdout

    def _replace_worker(self, name: str, options: tuple[str, ...]) -> None:
        command = [*PERDURE, "run", self.file, "--connect", self._server.ingress_url, *options]
        worker = ChildProcess(command, self._variables, self._folder / f"{name}.log", self._build())
        self._workers.append(worker)
        worker.start()
        self._wait(lambda: worker.check_alive() and "Connected" in worker.log.read_text())
        if len(self._workers) > 1:
            assert self._workers[0].terminate() == 0
            del self._workers[0]

    # --- Business ---------------------------------------------------------------------------------

    def finish_orders(self, *, placed_until: str) -> None:
        """Finishes the orders of all releases up to and including ``placed_until``."""
        while placed_until in self._waiting:
            for order in self._waiting.pop(next(iter(self._waiting))):
                self._finish(order)

    def send_surveys(self) -> None:
        """Starts the delayed Django tasks, instead of waiting a year for them."""
        for task in self._list("scheduled"):
            self._server.admin("PATCH", f"perdure/invocations/{task['id']}/start")
        self._wait(lambda: self._list("scheduled,inboxed,invoked,suspended,paused") == [])

    def read_ledger(self) -> Counter[str]:
        return Counter(self._ledger.read_text().splitlines())

    def count_sales(self) -> int:
        return self._server.call("Sales/all/add", 0)

    def _place(self, name: str) -> _Order:
        self.orders_placed += 1
        self.expected_ledger.update(f"{name}: {effect}" for effect in self.effects)
        sent = self._server.call("Shop/buy/send", self.to_input(name))
        return _Order(name, sent["invocationId"], ["packed", "delivered"])

    def _advance(self, order: _Order) -> None:
        signal = order.awaited.pop(0)
        self._server.call(f"perdure/invocations/{order.invocation}/signals/{signal}/resolve", True)

    def _finish(self, order: _Order) -> None:
        while order.awaited:
            self._advance(order)
        self._server.attach(order.invocation)

    def _wait_until_idle(self) -> None:
        packed = {f"{orders[0].name}: email packed" for orders in self._waiting.values()}
        self._wait(lambda: packed <= self.read_ledger().keys())
        waiting = {order.invocation for orders in self._waiting.values() for order in orders}
        self._wait(lambda: {each["id"] for each in self._list("suspended")} == waiting)

    def _list(self, status: str) -> list[Any]:
        path = f"perdure/invocations?status={status}&limit=500"
        return self._server.admin("GET", path)["invocations"]

    def _wait(self, is_done: Callable[[], object]) -> None:
        wait_for(is_done, details=self._workers[-1].log_tail, interval=0.2)


def _find_function(source: str, name: str) -> str:
    """Returns the code of a top-level function, without its decorators."""
    (node,) = (each for each in ast.parse(source).body if getattr(each, "name", "") == name)
    return ast.get_source_segment(source, node)
