"""A node loses its disk under load, and is restored from an encrypted backup in each store.

Every order is charged in a step, which writes to a ledger outside the node, and is then entered in
three books in different partitions. A restored order must end up in each book exactly once. If it
completed before the recovery point, it must be restored and never be charged again.
"""

import asyncio
import json
import shutil
import time
from collections import Counter
from contextlib import closing, suppress
from datetime import datetime
from pathlib import Path

import pytest
from tests.storage.stores import STORES, open_client, running_store
from tests.support.calls import NoResponse, post_json, request
from tests.support.polling import until
from tests.support.server_process import ServerProcess
from tests.system.process.backups import UNFINISHED, perdure

from perdure.core.entropy import SystemEntropy
from perdure.storage.encrypted_store import SealedStore

pytestmark = pytest.mark.long

_CLIENTS = 4
_BOOKS = ("stock", "receipts", "parcels")
_PROGRAM = """
import asyncio, os
from http.client import HTTPConnection
from perdure import Object, Service, handler, state, step

shop = Service("Shop")

class Book(Object):
    orders = state(factory=list[int])

    @handler
    async def enter(self, order: int) -> None:
        self.orders.append(order)

    @handler
    async def read(self) -> list[int]:
        return self.orders

@step
def charge(order: int) -> None:
    with open(os.environ["LEDGER"], "a") as ledger:
        ledger.write(f"{order}\\n")

@step
def send_receipt(order: int) -> None:
    # The partitions' message counters know nothing about a call through the ingress.
    ingress = HTTPConnection(os.environ["INGRESS"])
    headers = {"content-type": "application/json", "idempotency-key": str(order)}
    ingress.request("POST", "/Book/receipts/enter/send", str(order), headers)
    assert ingress.getresponse().status == 202
    ingress.close()

@shop.handler
async def buy(order: int) -> None:
    await charge(order)
    await Book("stock").enter(order)
    await asyncio.sleep(0.1)
    await send_receipt(order)
    await Book("parcels").enter(order)
"""


class Shop:
    """A node, its customers and its operator."""

    def __init__(self, folder: Path, settings: dict[str, str]) -> None:
        (folder / "shop.py").write_text(_PROGRAM)
        self.node = ServerProcess(folder, flags=[str(folder / "shop.py"), "--processes", "1"])
        self._ledger = folder / "ledger"
        self._settings = settings
        self._order_count = 0
        self._completed_at: dict[int, float] = {}
        ingress = f"127.0.0.1:{self.node.ingress_port}"
        self.node.environment |= settings | {"LEDGER": str(self._ledger), "INGRESS": ingress}

    async def lose_disk_under_load(self) -> None:
        await self._start()
        await until(lambda: self._admin("/perdure/snapshots"), lambda status: status["sets"])
        async with asyncio.TaskGroup() as clients:
            for _ in range(_CLIENTS):
                clients.create_task(self._buy_until_killed())
            await until(lambda: self._snapshots("list"), lambda row: len(self._saved(row)) >= 20)
            self.node.kill()
        shutil.rmtree(self.node.base_dir)

        where = ("--base-dir", str(self.node.base_dir), "--node-name", "n1")
        restored = await self._snapshots("restore", *where)
        saved = self._saved(restored)
        assert len(saved) >= 20 and not restored["is_final"]
        await self._start()
        assert saved <= set(await self._read_books())
        await self._buy_all()
        charges = self._charges()
        assert {charges[order] for order in saved} == {1}

    async def move_after_clean_stop(self) -> None:
        self._order_count += 5
        await self._buy_all()
        await until(lambda: self._admin("/perdure/snapshots"), lambda s: s["backup_lag_ms"] == 0)
        sets = (await self._snapshots("list"))["sets"]
        self._order_count += 5
        await self._buy_all()
        self.node.kill()
        await self._start()  # It continues the chain, and so needs no set.
        self._order_count += 5
        await self._buy_all()
        charges = self._charges()
        assert await asyncio.to_thread(self.node.terminate) == 0
        shutil.rmtree(self.node.base_dir)

        assert (await self._snapshots("list"))["sets"] == sets
        assert (await self._snapshots("verify"))["is_final"]
        destination = self._settings["PERDURE_SNAPSHOTS__DESTINATION"]
        self.node.environment["PERDURE_CLUSTER__RESTORE_FROM"] = destination
        await self._start()
        await self._buy_all()
        assert self._charges() == charges

    async def _start(self) -> None:
        self.node.start()
        await self.node.wait_healthy()
        await self.node.wait_for_service("Shop")

    async def _buy(self, order: int) -> None:
        key = {"idempotency-key": str(order)}
        response = await post_json(self.node.ingress_port, "/Shop/buy", order, key)
        assert response.status == 200, response
        self._completed_at.setdefault(order, time.time())

    async def _buy_until_killed(self) -> None:
        with suppress(NoResponse):
            while True:
                self._order_count += 1
                await self._buy(self._order_count - 1)

    async def _buy_all(self) -> None:
        """Repeats every order with its idempotency key, and checks the books."""
        for order in range(self._order_count):
            await self._buy(order)
        assert await self._read_books() == list(range(self._order_count))

    async def _read_books(self) -> list[int]:
        """Waits until nothing runs, and returns the orders, on which all books must agree."""
        await until(
            lambda: self._admin(f"/perdure/invocations?status={UNFINISHED}"),
            lambda page: not page["invocations"],
            details=self.node.log_tail,
        )
        first, *others = [
            sorted((await request(self.node.ingress_port, "POST", f"/Book/{book}/read")).json())
            for book in _BOOKS
        ]
        assert others == [first, first]
        return first

    def _saved(self, report: dict) -> set[int]:
        """Returns the orders that completed before the recovery point in a command's output."""
        point = datetime.fromisoformat(report["recovery_point"]).timestamp()
        return {order for order, at in self._completed_at.items() if at < point}

    def _charges(self) -> Counter[int]:
        return Counter(map(int, self._ledger.read_text().split()))

    async def _admin(self, path: str) -> dict:
        return (await request(self.node.admin_port, "GET", path)).json()

    async def _snapshots(self, *arguments: str) -> dict:
        command = ("snapshots", *arguments, "--json")
        return json.loads(await asyncio.to_thread(perdure, *command, environment=self._settings))


@pytest.mark.parametrize("kind", STORES)
def test_node_is_restored_up_to_its_recovery_point(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    key_file = tmp_path / "snapshots.key"
    key_file.touch(0o600)
    key_file.write_text("A" * 43 + "=\n")
    with running_store(kind, tmp_path / "store") as destination:
        settings = destination.settings | {"PERDURE_SNAPSHOTS__KEY_FILE": str(key_file)}
        shop = Shop(tmp_path, settings)
        with closing(shop.node):
            asyncio.run(shop.lose_disk_under_load())
            asyncio.run(shop.move_after_clean_stop())
        store = SealedStore(open_client(destination, monkeypatch), [], SystemEntropy())
        key_ids = [store.key_id_of(item.key) for item in store.list("log/")]
        assert key_ids and all(key_ids), "increments are encrypted"
