"""Clients that record what the nodes acknowledge, and look for it without sending it again."""

import asyncio
import base64
import random
import zlib
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import count

from tests.support.polling import WaitTimeout, until
from tests.system.power.acknowledgements import BOOKS, Contents, Violation, book_of, find_violations
from tests.system.power.nodes import Node, send
from tests.system.process.driver import pause
from tests.system.process.ledger import LedgerReader

# These requests have an idempotency key, so a client can repeat them if it gets no response.
_REPEATABLE = ("call", "send", "add")
_METADATA = ("key", "deployment")
_METADATA_PAUSE_SECONDS = 0.4
_FAILURE_PAUSE_SECONDS = 0.5
# A node that has lost its quorum may hold a request for much longer than this.
_STOP_SECONDS = 2.0
# A node of a cluster may need a moment to learn of the latest metadata.
_METADATA_SECONDS = 10.0


@dataclass(frozen=True, slots=True)
class Load:
    """One client for each entry of ``kinds``, which pauses between its requests."""

    kinds: Sequence[str] = ("call", "send", "add", *_METADATA)
    pause_seconds: float = 0.05
    box_bytes: int = 150_000


class Clients:
    """The requests of one history, which may span any number of cuts."""

    def __init__(self, ledger: LedgerReader, discovery_port: int, dice: random.Random) -> None:
        self.acknowledged = Contents()
        self.acknowledgements = 0
        self._ledger = ledger
        self._discovery_port = discovery_port
        self._dice = dice
        self._numbers = count()
        self._unacknowledged: dict[str, str] = {}
        self._checked: set[str] = set()
        self._tasks: list[asyncio.Task[None]] = []
        self._is_stopping = asyncio.Event()

    def start(self, nodes: Sequence[Node], load: Load) -> None:
        assert not self._tasks
        self._is_stopping.clear()
        self._tasks = [asyncio.create_task(self._work(nodes, kind, load)) for kind in load.kinds]

    async def stop(self) -> None:
        """Stops the load, but first reads the responses that were sent just before a cut."""
        self._is_stopping.set()
        tasks, self._tasks = self._tasks, []
        if tasks:
            await asyncio.wait(tasks, timeout=_STOP_SECONDS)
        for task in tasks:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task

    async def wait_acknowledged(self, more: int) -> None:
        target = self.acknowledgements + more
        await until(lambda: self.acknowledgements >= target, what=f"{more} acknowledgements")

    async def request(self, node: Node, kind: str, name: str = "", box_bytes: int = 0) -> bool:
        """Sends a request once, and returns whether it was acknowledged."""
        name = name or f"{kind}{next(self._numbers)}"
        if kind in _REPEATABLE:
            self._unacknowledged[name] = kind
        text = base64.b64encode(self._dice.randbytes(box_bytes * 3 // 4)).decode()
        uri = f"http://127.0.0.1:{self._discovery_port}/{name}"
        path, document = {
            "call": ("/Shop/order", name),
            "send": ("/Shop/order/send", name),
            "add": (f"/Book/{book_of(name)}/add", name),
            "box": (f"/Box/{name}/put", text),
            "key": ("/perdure/keys", {"name": name, "role": "caller"}),
            "deployment": ("/deployments", {"uri": uri, "use_http_11": True}),
        }[kind]
        port = node.admin_port if kind in _METADATA else node.ingress_port
        response = await send(port, path, document, name if kind in _REPEATABLE else None)
        if response is None or response.status >= 500:
            return False
        assert response.status in (200, 201, 202), f"{name} was rejected: {response}"
        self.acknowledgements += 1
        if kind in _METADATA:
            self.acknowledged.metadata.add(name if kind == "key" else response.json()["id"])
        elif kind == "box":
            self.acknowledged.box_checksums[name] = zlib.crc32(text.encode())
        else:
            del self._unacknowledged[name]
            self.acknowledged.entries.append(name)
            if kind != "add":
                self.acknowledged.orders[name] = response.json() if kind == "call" else None
        return True

    async def check(self, node: Node, *, is_complete: bool = False) -> None:
        """Stops the load, repeats the unacknowledged requests, and checks the node's contents.

        Orders and boxes take a request each, so only a complete check reads them a second time.

        Raises:
            Violation: something is lost, has changed, or has happened twice.
        """
        await self.stop()
        for name, kind in list(self._unacknowledged.items()):
            await until(
                lambda name=name, kind=kind: self.request(node, kind, name),
                what=f"{name} can be repeated",
                details=node.log_tail,
            )
        skipped = set() if is_complete else self._checked
        expected = replace(
            self.acknowledged,
            orders=_without(self.acknowledged.orders, skipped),
            box_checksums=_without(self.acknowledged.box_checksums, skipped),
        )
        found = await _read_contents(node, expected)
        self._ledger.read_new()
        if violations := find_violations(expected, found, self._ledger.lines):
            raise Violation(f"{len(violations)} violations:\n" + "\n".join(violations[:30]))
        self.acknowledged.orders.update(found.orders)
        self._checked.update(expected.orders, expected.box_checksums)

    async def _work(self, nodes: Sequence[Node], kind: str, load: Load) -> None:
        seconds = _METADATA_PAUSE_SECONDS if kind in _METADATA else load.pause_seconds
        box_bytes = load.box_bytes if kind == "box" else 0
        while not self._is_stopping.is_set():
            node = self._dice.choice(nodes)
            is_acknowledged = await self.request(node, kind, box_bytes=box_bytes)
            await pause(self._is_stopping, seconds if is_acknowledged else _FAILURE_PAUSE_SECONDS)


async def _read_contents(node: Node, expected: Contents) -> Contents:
    found = Contents()

    async def read(port: int, path: str):
        response = await node.insist(port, path)
        assert response.status == 200, f"{path}: {response}"
        return response.json()

    async def has_metadata() -> bool:
        keys = (await read(node.admin_port, "/perdure/keys"))["keys"]
        deployments = (await read(node.admin_port, "/deployments"))["deployments"]
        found.metadata = {key["name"] for key in keys} | {each["id"] for each in deployments}
        return expected.metadata <= found.metadata

    # Attaching waits for an order to complete, so the books are read afterwards.
    for name in expected.orders:
        path = f"/perdure/invocations/Shop/order/{name}/attach"
        response = await node.insist(node.ingress_port, path)
        if response.status != 404:
            assert response.status == 200, f"{path}: {response}"
            found.orders[name] = response.json()
    for book in BOOKS:
        found.entries += (await read(node.ingress_port, f"/Book/{book}/get")).split()
    for name in expected.box_checksums:
        found.box_checksums[name] = await read(node.ingress_port, f"/Box/{name}/checksum")
    with suppress(WaitTimeout):  # The comparison reports what is missing.
        await until(has_metadata, timeout=_METADATA_SECONDS)
    return found


def _without(items: dict, names: set[str]) -> dict:
    return {name: value for name, value in items.items() if name not in names}
