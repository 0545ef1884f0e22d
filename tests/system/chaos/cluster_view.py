"""Reads the state of a cluster in namespaces through the admin API of its nodes."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from tests.support.calls import NoResponse, Response, request
from tests.support.polling import until
from tests.system.namespaces.machine import Container

INGRESS = 8080
ADMIN = 9070
_GLANCE_SECONDS = 3.0
COMPARED_SECONDS = 60.0
# Timeout for a complete recovery after the end of a fault.
_HEALED_SECONDS = 300.0


class ClusterView(ABC):
    """The base of a chaos run. ``removed``: nodes that aren't expected to return."""

    nodes: list[Container]
    removed: set[str]

    @abstractmethod
    def check_alive(self) -> None:
        """Reports nodes that have exited on their own."""

    async def read_status(self, node: Container) -> dict[str, Any] | None:
        """Returns the cluster's status as one node sees it; None if it doesn't respond."""
        with suppress(NoResponse, TimeoutError):
            async with asyncio.timeout(_GLANCE_SECONDS):
                response = await request(node.ports[ADMIN], "GET", "/perdure/cluster")
                document: dict[str, Any] = response.json()
                return document if response.status == 200 else None
        return None

    async def find_busiest(self) -> Container:
        """Returns the node that leads most partitions, according to any node."""

        async def find() -> Container | None:
            for node in self._present():
                if (seen := await self.read_status(node)) is not None:
                    led = {row["name"]: row["leads"] for row in seen["nodes"]}
                    return max(self._present(), key=lambda item: led.get(item.name, 0))
            return None

        return await until(find, what="a node reports the leaders", timeout=_HEALED_SECONDS)

    async def wait_healed(self, timeout_seconds: float = _HEALED_SECONDS) -> None:
        """Waits until every node sees all others alive, and a leader for each partition."""

        async def problems() -> list[str]:
            self.check_alive()
            return [text for node in self._present() if (text := await self._problem_of(node))]

        await until(
            problems,
            lambda found: not found,
            details=lambda: "".join(tail(node) for node in self.nodes),
            timeout=timeout_seconds,
        )

    async def wait_storing(self, node: Container) -> None:
        """Waits until every log is also written to this node.

        Before that, the loss of another node could lose records.
        """

        async def missing() -> list[int] | None:
            seen = await self.read_status(node)
            if seen is None:
                return None
            rows = seen["partitions"]
            return [row["partition"] for row in rows if node.name not in row["nodeset"]]

        await until(
            missing, lambda found: found == [], details=lambda: tail(node), timeout=_HEALED_SECONDS
        )

    def others_admin_port(self, node: Container) -> int:
        return next(item for item in self._present() if item is not node).ports[ADMIN]

    async def compare_replicas(
        self, expect: Callable[[bool, str], None], timeout_s: float = COMPARED_SECONDS
    ) -> int:
        """Checks that the replicas of each log are equal and complete.

        A record may be on no replica only if it is durable in all tables, because two disks may
        have been lost one after the other. Returns the number of segments compared.
        """
        port = self._present()[0].ports[ADMIN]
        seen = await request(port, "GET", "/perdure/logs")
        compared = 0
        for log in seen.json()["logs"]:
            path = f"/perdure/logs/{log['partition']}/verify"
            response = await request(port, "POST", path)
            if not _is_verified(response):
                poll = partial(request, port, "GET", path)
                response = await until(poll, _is_verified, timeout=timeout_s)
            found = response.json()
            response = await request(port, "GET", f"/perdure/partitions/{log['partition']}")
            in_tables = min(replica["durable_lsn"] for replica in response.json()["replicas"])
            violations = [
                row
                for row in found["segments"]
                if row["diverging"]
                or any(extent["upper_lsn"] > in_tables + 1 for extent in row["missing"])
            ]
            expect("failure" not in found and not violations, f"the log is not sound: {found}")
            compared += len(found["segments"])
        return compared

    async def _problem_of(self, node: Container) -> str:
        seen = await self.read_status(node)
        if seen is None:
            return f"{node.name} doesn't answer"
        present = {item.name for item in self._present()}
        states = {row["name"]: row["state"] for row in seen["nodes"]}
        if missing_nodes := [name for name in present if states.get(name) != "alive"]:
            return f"{node.name} misses {missing_nodes}"
        led = [row.get("leader") in present for row in seen["partitions"]]
        return "" if led and all(led) else f"{node.name} sees {led.count(False)} not led"

    def _present(self) -> list[Container]:
        return [node for node in self.nodes if node.name not in self.removed]


def tail(node: Container, line_count: int = 12) -> str:
    """Returns the last lines of a node's log, for error messages."""
    lines = node.log_path.read_text(errors="replace").splitlines()[-line_count:]
    return "".join(f"\n  {node.name}| {line}" for line in lines)


def _is_verified(response: Response) -> bool:
    return response.status not in (200, 202) or not response.json()["is_under_way"]
