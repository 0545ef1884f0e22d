"""One command returns all calls to the last good code, or fails and says why."""

import json
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, chdir, contextmanager

import pytest
from tests.sdk.connected_processes import Server, connected, ledger, server
from tests.support.command_line import run_perdure
from tests.support.polling import wait_for

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, os, time
from pathlib import Path
from perdure import Service, step

shop = Service("Shop")

@step
async def charge(order: str) -> None:
    if FAULT == "exits":
        os._exit(3)
    if FAULT == "freezes":
        time.sleep(600)
    if FAULT == "hangs":
        await asyncio.Event().wait()
    if FAULT:
        raise KeyError("currency")
    with (FOLDER / "ledger").open("a") as ledger:
        ledger.write(f"{order} {VERSION}\\n")

@step
async def hold() -> None:
    (FOLDER / "holding").touch()
    while not (FOLDER / "released").exists():
        await asyncio.sleep(0.05)

@shop.handler
async def buy(order: str) -> None:
    await charge(order)

@shop.handler
async def buy_slowly(order: str) -> None:
    await hold()
    await charge(order)

@shop.handler
async def who() -> tuple[int, int]:
    return VERSION, await find_pid()

@step
async def find_pid() -> int:
    return os.getpid()
"""


class Shop:
    """A program whose files are updated in place, or released behind a symlink."""

    def __init__(self, folder, *, is_linked=False):
        self.folder, self._is_linked = folder, is_linked
        self.file = folder / ("current/shop.py" if is_linked else "shop.py")
        self.write(1)

    def write(self, version, *, is_bad=False):
        if self._is_linked:
            (self.folder / f"release-{version}").mkdir(exist_ok=True)
            (self.folder / "next").symlink_to(f"release-{version}")
            (self.folder / "next").replace(self.folder / "current")
        header = f"import pathlib; FOLDER = pathlib.Path({str(self.folder)!r})\n"
        self.file.write_text(f"{header}VERSION, FAULT = {version}, {is_bad!r}\n{PROGRAM}")
        os.utime(self.file, (10**9 + version,) * 2)  # so that no old bytecode is reused

    @contextmanager
    def serve(self, command="up", *options):
        with ExitStack() as stack:
            stack.enter_context(chdir(self.folder))
            if command == "up":
                arguments = str(self.file), "--processes", "1", *options
                self.node = stack.enter_context(
                    Server(self.folder / "data", *arguments, command="up")
                )
                self.node.start()
                wait_for(lambda: self.node.admin("GET", "services")["services"], bool)
            else:
                self.node = stack.enter_context(server(self.folder / "data"))
                self.worker = stack.enter_context(connected(self.file, self.node.ingress_url))
            for number in range(10):
                self.node.call("Shop/buy", f"before-{number}")
            self._pid_option = () if command == "up" else ("--pid", str(self.worker.pid))
            yield self

    def cli(self, *words, code=0):
        words += self._pid_option if words[0] == "reload" else ()
        return run_perdure(*words, "--admin-url", self.node.admin_url, cwd=self.folder, code=code)

    def deploy(self, version, *options, is_bad=False, code=0):
        self.write(version, is_bad=is_bad)
        return self.cli("reload", *options, code=code)

    def version(self):
        return self.node.call("Shop/who")[0]

    def send_orders(self, count=6):
        orders = [f"order-{number}" for number in range(count)]
        for order in orders:
            self.node.call("Shop/buy/send", order)
        return orders

    def wait_for_charges(self, orders, version):
        charges = wait_for(
            lambda: [line for line in ledger(self.folder) if line.startswith("order")],
            lambda lines: len(lines) >= len(orders),
        )
        assert sorted(charges) == sorted(f"{order} {version}" for order in orders)

    def status(self):
        return self.cli("cluster", "status", code=None).stdout


@pytest.mark.parametrize(
    ("command", "is_linked"),
    [
        ("up", False),
        ("up", True),
        pytest.param("run", False, marks=pytest.mark.long),
        pytest.param("run", True, marks=pytest.mark.long),
    ],
)
def test_rollback_restores_the_old_code_and_rescues_its_orders(tmp_path, command, is_linked):
    with Shop(tmp_path, is_linked=is_linked).serve(command) as shop:
        shop.deploy(2, *(() if is_linked else ("--keep", "5m")), is_bad=True)
        orders = shop.send_orders()
        assert "still on disk" in shop.cli("rollback").stderr
        assert shop.version() == 1
        shop.wait_for_charges(orders, 1)
        wait_for(shop.status, lambda text: "a restart would load it" in text)

        assert json.loads(shop.cli("rollback", "--json").stdout)["withdrawn"] == []
        shop.deploy(2, is_bad=True)
        wait_for(shop.version, (2).__eq__)
        wait_for(shop.status, lambda text: "rolled back" not in text)


def test_rollback_without_the_old_code_is_refused(tmp_path):
    with Shop(tmp_path).serve() as shop:
        assert "no earlier version" in shop.cli("rollback", code=1).stderr
        assert "standby" not in shop.deploy(2).stderr
        wait_for(
            lambda: shop.node.admin("GET", "perdure/workers")["workers"], lambda e: len(e) == 1
        )
        assert "the old code is gone" in shop.cli("rollback", code=1).stderr
        assert "rolled back" not in shop.status()


def watch_bad_deploy(shop, fault, period="5m"):
    """Returns the command's output, and the orders that the bad version received."""
    with ThreadPoolExecutor(1) as pool:
        watching = pool.submit(shop.deploy, 2, "--check", "--watch", period, is_bad=fault, code=1)
        wait_for(shop.version, (2).__eq__)
        orders = shop.send_orders()
        return watching.result().stderr, orders


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("raises", "is failing: Shop/buy in"),
        pytest.param("freezes", "frozen, or keep crashing", marks=pytest.mark.long),
    ],
)
def test_watch_rolls_back_a_failing_version(tmp_path, fault, message):
    with Shop(tmp_path).serve("up", "--grace", "0") as shop:
        output, orders = watch_bad_deploy(shop, fault)
        assert message in output
        assert "All calls go to version" in output
        assert shop.version() == 1
        if fault == "raises":
            shop.wait_for_charges(orders, 1)


@pytest.mark.long
def test_watch_rolls_back_a_version_that_crashes_its_workers(tmp_path):
    with Shop(tmp_path).serve() as shop:
        assert "All calls go to version" in watch_bad_deploy(shop, "exits")[0]
        assert shop.version() == 1


@pytest.mark.long
def test_watch_does_not_pass_a_version_that_finishes_no_call(tmp_path):
    with Shop(tmp_path).serve("up", "--grace", "0") as shop, ThreadPoolExecutor(1) as pool:
        watching = pool.submit(shop.deploy, 2, "--watch", "15s", is_bad="hangs", code=1)
        wait_for(lambda: shop.node.admin("GET", "perdure/rollback")["nodes"][0]["kept"], bool)
        shop.send_orders()
        assert "may be hanging" in watching.result().stderr
        shop.cli("rollback")
        wait_for(shop.status, lambda text: "haven't finished their steps" in text)


@pytest.mark.long
def test_watch_leaves_a_good_version_alone(tmp_path):
    with Shop(tmp_path).serve() as shop:
        result = json.loads(shop.deploy(2, "--watch", "15s", "--json").stdout)
        assert (result["watch"]["outcome"], len(result["standing_by"])) == ("passed", 1)
        assert shop.version() == 2


@pytest.mark.long
def test_second_bad_reload_keeps_the_good_standby(tmp_path):
    with Shop(tmp_path).serve() as shop:
        shop.deploy(2, "--keep", "5m", is_bad=True)
        orders = shop.send_orders()
        wait_for(shop.status, lambda text: "is failing" in text)
        shop.deploy(3, "--keep", "5m", is_bad=True)
        shop.cli("rollback")
        shop.wait_for_charges(orders, 1)


@pytest.mark.long
def test_version_without_calls_stands_in_for_a_good_one_that_is_gone(tmp_path):
    with Shop(tmp_path).serve() as shop:
        shop.deploy(2)
        shop.deploy(3, "--keep", "5m", is_bad=True)
        orders = shop.send_orders()
        shop.cli("rollback")
        shop.wait_for_charges(orders, 2)


@pytest.mark.long
@pytest.mark.parametrize("command", ["up", "run"])
def test_standby_returns_before_its_step_has_finished(tmp_path, command):
    with Shop(tmp_path).serve(command) as shop:
        shop.node.call("Shop/buy_slowly/send", "order-slow")
        wait_for((tmp_path / "holding").exists, bool)
        (tmp_path / "holding").unlink()
        for version in (2, 3):
            shop.deploy(version, "--keep", "5m", is_bad=True)
            shop.cli("rollback")
            assert shop.version() == 1
        (tmp_path / "released").touch()
        shop.wait_for_charges(["order-slow"], 1)
        assert not (tmp_path / "holding").exists()


@pytest.mark.long
def test_standby_exits_when_its_time_is_up(tmp_path):
    with Shop(tmp_path).serve() as shop:
        [pid] = json.loads(shop.deploy(2, "--keep", "1s", "--json").stdout)["standing_by"]
        wait_for(lambda: _is_running(pid), False.__eq__)
        wait_for(lambda: shop.node.admin("GET", "perdure/rollback")["nodes"][0]["kept"], [].__eq__)
        assert "the old code is gone" in shop.cli("rollback", code=1).stderr


@pytest.mark.long
def test_restored_worker_is_not_recycled_into_the_bad_code(tmp_path):
    with Shop(tmp_path).serve("up", "--max-invocations", "15") as shop:
        shop.deploy(2, "--keep", "5m", is_bad=True)
        shop.cli("rollback")
        shop.wait_for_charges(shop.send_orders(20), 1)
        assert shop.version() == 1


@pytest.mark.long
def test_crashed_worker_does_not_reinstate_the_code_on_disk(tmp_path):
    with Shop(tmp_path).serve() as shop:
        shop.deploy(2, "--keep", "5m", is_bad=True)
        shop.cli("rollback")
        os.kill(shop.node.call("Shop/who")[1], signal.SIGKILL)
        wait_for(shop.status, lambda text: "it receives calls" in text)


@pytest.mark.long
def test_watch_fails_if_the_old_workers_are_gone(tmp_path):
    with Shop(tmp_path).serve("run") as shop:
        shop.worker.terminate()
        shop.worker.wait()
        shop.write(2, is_bad=True)
        with connected(shop.file, shop.node.ingress_url):
            shop.send_orders()
            assert "the old code is gone" in shop.cli("deployments", "watch", "5m", code=1).stderr


def _is_running(pid):
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True
