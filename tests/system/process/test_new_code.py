"""New code while orders are in flight: ``perdure server shop.py`` is stopped, killed and started.

Each order ends with one result, and its sale is counted once. A step whose result was recorded
never runs again.
"""

import random
import time
import urllib.error
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

import pytest
from tests.sdk.connected_processes import Server
from tests.support.polling import wait_for

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio
from pathlib import Path

from perdure import Object, Service, handler, state, step

VERSION = "VERSION_OF_TEST"
LEDGER = Path(__file__).parent / "ledger"


@step
async def charge(order: str, part: int) -> str:
    with LEDGER.open("a") as ledger:
        ledger.write(f"{order} {part} {VERSION}\\n")
    return VERSION


@step
async def running_version() -> str:
    return VERSION


class Stock(Object):
    sold = state(0)

    @handler
    async def sell(self) -> int:
        self.sold += 1
        return self.sold

    @handler
    async def count(self) -> int:
        return self.sold


shop = Service("Shop")


@shop.handler
async def buy(order: str, awaited_version: str | None = None) -> list[str]:
    charged = []
    for part in range(4):
        charged.append(await charge(order, part))
        await asyncio.sleep(0.3)
        while awaited_version and await running_version() != awaited_version:
            await asyncio.sleep(2)
    await Stock("tea").sell()
    return charged
"""
BROKEN = "\nimport nothing_of_this_name\n"
CLIENTS = 6
# Less than the minute for which a server waits for requests when it shuts down.
STOP_SECONDS_MAX = 45.0


def write(folder: Path, version: str, addition: str = "") -> Path:
    program = folder / "shop.py"
    program.write_text(PROGRAM.replace("VERSION_OF_TEST", version) + addition)
    return program


@pytest.mark.long
@pytest.mark.parametrize(
    "versions",
    [
        pytest.param(["v1", "broken", "v0"], id="3"),
        pytest.param(
            ["v1", "v2", "v3", "v4", "broken", "v5", "v6", "v7", "v8", "v9", "v0"],
            id="11",
            marks=pytest.mark.long,
        ),
    ],
)
def test_each_order_is_carried_out_once(tmp_path: Path, versions: list[str]) -> None:
    chance = random.Random(len(versions))
    node = Server(tmp_path / "data", str(write(tmp_path, "v0")), "--processes", "2")
    node.start()
    is_over = Event()
    results: dict[str, list[str]] = {}

    def order_on_and_on(client: int) -> None:
        number = 0
        while not is_over.is_set():
            order = f"order-{client}-{number}"
            results[order] = _repeat_until_answered(node, order)
            number += 1

    try:
        with ThreadPoolExecutor(CLIENTS) as threads:
            clients = [threads.submit(order_on_and_on, client) for client in range(CLIENTS)]
            try:
                for version in versions:
                    _wait_for_more(results, CLIENTS)
                    write(tmp_path, version, BROKEN if version == "broken" else "")
                    if chance.random() < 0.5:
                        node.kill()
                    else:
                        node.stop()
                    node.start()
                    if version == "broken":
                        node.kill()
                        write(tmp_path, "v0")
                        node.start()
                _wait_for_more(results, CLIENTS)
            finally:
                is_over.set()
            for client in clients:
                client.result()
        assert node.call("Stock/tea/count") == len(results)
    finally:
        node.kill()
    ran: dict[tuple[str, int], list[str]] = {}
    for line in (tmp_path / "ledger").read_text().splitlines():
        order, part, version = line.split()
        ran.setdefault((order, int(part)), []).append(version)
    for order, charged in results.items():
        assert all(version in ran[order, part] for part, version in enumerate(charged)), order
    repeated = Counter(order for (order, _), each in ran.items() if len(each) > 1)
    # Only the step that a kill has interrupted may run again, one for each order and kill.
    assert all(count <= 2 * len(versions) for count in repeated.values()), repeated


@pytest.mark.long
def test_a_waiting_caller_does_not_hold_up_new_code(tmp_path: Path) -> None:
    node = Server(tmp_path / "data", str(write(tmp_path, "v0")), "--processes", "1")
    node.start()
    try:
        with ThreadPoolExecutor(1) as thread:
            body = {"order": "order-1", "awaited_version": "v1"}
            waiting = thread.submit(_repeat_until_answered, node, "order-1", body)
            wait_for((tmp_path / "ledger").exists, bool)
            assert _seconds_to_stop(node) < STOP_SECONDS_MAX
            write(tmp_path, "v1")
            node.start()
            assert waiting.result() == ["v0", "v1", "v1", "v1"]
    finally:
        node.kill()


def test_a_node_stops_at_once_while_its_handlers_start(tmp_path: Path) -> None:
    node = Server(tmp_path / "data", str(write(tmp_path, "v0")), "--processes", "2")
    node.start()
    assert _seconds_to_stop(node) < STOP_SECONDS_MAX


def _seconds_to_stop(node: Server) -> float:
    began = time.monotonic()
    node.stop()
    return time.monotonic() - began


def _repeat_until_answered(node: Server, order: str, body: object = None) -> list[str]:
    """Orders with one idempotency key until there is a result, as clients do."""

    def order_once() -> list[str] | None:
        try:
            found: list[str] = node.call("Shop/buy", body or {"order": order}, key=order)
            return found
        except urllib.error.HTTPError as error:
            with error:
                assert error.code == 503, error.read()
        except OSError:  # the server is away
            pass
        return None

    return wait_for(order_once, what=f"the result of {order}")


def _wait_for_more(results: dict[str, list[str]], count: int) -> None:
    """Waits until so many further orders have a result."""
    wanted = len(results) + count
    wait_for(lambda: len(results), lambda finished: finished >= wanted)
