"""Starts and calls a cluster of perdure or of Restate's server. Every node has its own handlers."""

import http.client
import json
import secrets
import shutil
import sys
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from bench.cluster.sites import ZONES, Loopback, Zones
from bench.processes import BenchFailed, Process
from bench.systems.restate_sdk import reference_binary
from perdure.core.hashing import key_partition_key
from perdure.core.ids import partition_of

HANDLERS = Path(__file__).with_name("handlers.py")
INGRESS, ADMIN, NODE_PORT = 8080, 9070, 5122
_FABRIC, _SERVICE = 5123, 9080
_MEMBERS = 3
_WAIT_SECONDS = 240.0
_REQUEST_SECONDS = 60.0
_POLL_SECONDS = 0.25
_STABLE_SECONDS = 3.0
_REFERENCE_PARTITIONS = 12

T = TypeVar("T")
R = TypeVar("R")


class Response(NamedTuple):
    body: Any
    seconds: float


class Cluster(ABC):
    """A cluster whose files and processes last until ``close``."""

    def __init__(self, work: Path, site: Loopback | Zones) -> None:
        self.folder = Path(
            tempfile.mkdtemp("", f"{type(self).__name__.lower()}{len(site.addresses)}-", work)
        )
        self.site = site
        self.nodes = list(site.addresses)
        self.processes: dict[str, Process] = {}

    @abstractmethod
    def launch(self) -> None:
        """Starts all nodes, and waits until they serve calls and leaders have stopped moving."""

    @abstractmethod
    def count_partitions(self) -> int: ...

    def spawn(self, node: str, name: str, command: Sequence[str], env: Mapping[str, str]) -> None:
        """Starts a process on a node's host."""
        env = {**env, "BENCH_NODE": node, "no_proxy": "*"}
        log = self.folder / f"{name}.log"
        self.processes[name] = Process(self.site.wrap(node, command), env, log)

    def kill(self, name: str) -> None:
        self.processes.pop(name).kill()

    def close(self) -> None:
        for name in list(self.processes):
            self.kill(name)
        for path in self.folder.iterdir():
            if path.is_dir():
                shutil.rmtree(path)

    def request(
        self, node: str, port: int, path: str, document: object = None, key: str = ""
    ) -> Response:
        """Sends a POST request, or a GET request if there is no document.

        Args:
            key: The idempotency key, if any.

        Raises:
            BenchFailed: The request failed, or the status wasn't 2xx.
        """
        headers = {"accept": "application/json"} | ({"idempotency-key": key} if key else {})
        method, body = "GET", None
        if document is not None:
            method, body = "POST", json.dumps(document).encode()
            headers["content-type"] = "application/json"
        connection = http.client.HTTPConnection(self.site.addresses[node], port, _REQUEST_SECONDS)
        try:
            connection.connect()
            began = time.monotonic()
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            content = response.read()
            seconds = time.monotonic() - began
        except (OSError, http.client.HTTPException) as error:
            raise BenchFailed(f"{node}: {path}: {error!r}") from error
        finally:
            connection.close()
        if response.status >= 300:
            raise BenchFailed(f"{node}: {path}: {response.status} {content[:300]!r}")
        is_json = content and "json" in response.getheader("content-type", "")
        return Response(json.loads(content) if is_json else content, seconds)

    def call(self, node: str, path: str, argument: object, key: str = "") -> Response:
        return self.request(node, INGRESS, path, argument, key)

    def wait(self, attempt: Callable[[], object], poll_seconds: float = _POLL_SECONDS) -> None:
        """Repeats an attempt until it no longer raises ``BenchFailed``."""
        deadline = time.monotonic() + _WAIT_SECONDS
        while time.monotonic() < deadline:
            for process in self.processes.values():
                process.check_running()
            with suppress(BenchFailed):
                attempt()
                return
            time.sleep(poll_seconds)
        attempt()

    def find_keys(self) -> dict[str, list[str]]:
        """Returns one object key per partition, grouped by the node that leads the partition."""
        partitions, keys = self.count_partitions(), dict[int, str]()
        for key in (f"k{number}" for number in count()):
            keys.setdefault(partition_of(key_partition_key(key), partitions), key)
            if len(keys) == partitions:
                break
        led: dict[str, list[str]] = {}
        calls = [partial(self.call, self.nodes[0], f"/Counter/{k}/add", 1) for k in keys.values()]
        for key, response in zip(keys.values(), in_parallel(lambda c: c(), calls), strict=True):
            led.setdefault(response.body, []).append(key)
        return led

    def _wait_serving(self) -> None:
        for node in self.nodes:
            self.wait(partial(self.call, node, "/Bench/steps", 0))

    def _wait_stable(self, observe: Callable[[], object], seconds: float) -> None:
        """Waits until ``observe`` has returned the same value for this long."""
        seen, since = None, time.monotonic()

        def check() -> None:
            nonlocal seen, since
            previous, seen = seen, None
            if (seen := observe()) != previous:
                since = time.monotonic()
            if time.monotonic() - since < seconds:
                raise BenchFailed("leaders keep moving")

        self.wait(check, poll_seconds=1.0)


class Perdure(Cluster):
    """``perdure server`` with one worker on each node, and default settings apart from ``env``."""

    def __init__(
        self, work: Path, site: Loopback | Zones, env: Mapping[str, str] | None = None
    ) -> None:
        super().__init__(work, site)
        self._env = env or {}
        (self.folder / "secret").write_text(secrets.token_hex())

    def launch(self) -> None:
        for node in self.nodes:
            self.start(node)
        self._wait_serving()
        if self._is_clustered():
            self._wait_stable(self._read_balanced, _STABLE_SECONDS)

    def start(self, node: str) -> None:
        addresses = self.site.addresses
        env = {
            "PERDURE_NODE_NAME": node,
            "PERDURE_BIND_IP": addresses[node],
            "PERDURE_BASE_DIR": str(self.folder / node),
            "PERDURE_INGRESS__ACCESS": "open",
            "PERDURE_ADMIN__ACCESS": "open",
        }
        if self._is_clustered():
            members = (f"{name}={addresses[name]}:{_FABRIC}" for name in self.nodes[:_MEMBERS])
            env |= {
                "PERDURE_CLUSTER__MEMBERS": ", ".join(members),
                "PERDURE_CLUSTER__BIND_ADDRESS": f"{addresses[node]}:{_FABRIC}",
                "PERDURE_CLUSTER__SECRET_FILE": str(self.folder / "secret"),
                "PERDURE_CLUSTER__ZONE": node[0] if isinstance(self.site, Zones) else "none",
            }
        command = [sys.executable, "-m", "perdure", "server", str(HANDLERS), "--processes", "1"]
        self.spawn(node, node, command, {**env, **self._env})

    def read_partitions(self, node: str = "") -> list[dict[str, Any]]:
        response = self.request(node or self.nodes[0], ADMIN, "/perdure/partitions")
        return list(response.body["partitions"])

    def count_partitions(self) -> int:
        return len(self.read_partitions())

    def count_logged(self, event: str) -> int:
        return sum(self.processes[node].log.read_text().count(event) for node in self.nodes)

    def wait_recovered(self) -> None:
        """Waits until every node sees all nodes alive, and every log is stored in all zones."""

        def check(node: str) -> None:
            status = self.request(node, ADMIN, "/perdure/cluster").body
            if any(row["state"] != "alive" for row in status["nodes"]) or not all(
                row["leader"] and {name[0] for name in row["nodeset"]} == set(ZONES)
                for row in status["partitions"]
            ):
                raise BenchFailed(f"{node} doesn't recover: {status['problems']}")

        for node in self.nodes:
            self.wait(partial(check, node))

    def _is_clustered(self) -> bool:
        return len(self.nodes) > 1

    def _read_balanced(self) -> list[int]:
        """Returns the epochs of all partitions, or fails if they aren't spread evenly yet."""
        status = self.request(self.nodes[0], ADMIN, "/perdure/cluster").body
        rows, leads = status["partitions"], [row["leads"] for row in status["nodes"]]
        is_moving = any(replica["is_coming"] for row in rows for replica in row["replicas"])
        is_complete = len(leads) == len(self.nodes) and sum(leads) == len(rows)
        if is_moving or not is_complete or max(leads) - min(leads) > 1:
            raise BenchFailed(f"the cluster isn't balanced; its nodes lead {leads} partitions")
        return [row["epoch"] for row in rows]


class UnrelatedNodes(Perdure):
    """Single nodes that don't form a cluster, as a baseline for its cost."""

    def _is_clustered(self) -> bool:
        return False


class Reference(Cluster):
    """Restate's server, which stores each record in two zones."""

    def launch(self) -> None:
        for node in self.nodes:
            self._start(node)
        # In each node's namespace, this address is the node's own service.
        service = {"uri": f"http://127.0.0.1:{_SERVICE}"}
        self.wait(partial(self.request, self.nodes[0], ADMIN, "/deployments", service))
        self._wait_serving()
        self._wait_stable(self.find_keys, 3 * _STABLE_SECONDS)

    def count_partitions(self) -> int:
        return _REFERENCE_PARTITIONS

    def _start(self, node: str) -> None:
        service = [sys.executable, "-m", "hypercorn", "--bind", f"127.0.0.1:{_SERVICE}"]
        service += ["--keep-alive", "3600", "bench.cluster.reference_handlers:app"]
        self.spawn(node, f"{node}-service", service, {})
        address = self.site.addresses[node]
        members = [f"http://{each}:{NODE_PORT}" for each in self.site.addresses.values()]
        env = {
            "RESTATE_DISABLE_TELEMETRY": "true",
            "RESTATE_LISTEN_MODE": "tcp",
            "RESTATE_CLUSTER_NAME": "bench",
            "RESTATE_NODE_NAME": node,
            "RESTATE_LOCATION": f"bench.{node[0]}",
            "RESTATE_AUTO_PROVISION": "true" if node == self.nodes[0] else "false",
            "RESTATE_DEFAULT_REPLICATION": "{zone: 2}",
            "RESTATE_DEFAULT_NUM_PARTITIONS": str(_REFERENCE_PARTITIONS),
            "RESTATE_METADATA_CLIENT__ADDRESSES": json.dumps(members),
            "RESTATE_BIND_ADDRESS": f"{address}:{NODE_PORT}",
            "RESTATE_ADVERTISED_ADDRESS": f"http://{address}:{NODE_PORT}",
            "RESTATE_INGRESS__BIND_ADDRESS": f"{address}:{INGRESS}",
            "RESTATE_ADMIN__BIND_ADDRESS": f"{address}:{ADMIN}",
        }
        self.spawn(
            node, node, [str(reference_binary()), "--base-dir", str(self.folder / node)], env
        )


def in_parallel(function: Callable[[T], R], items: Iterable[T], threads: int = 16) -> list[R]:
    with ThreadPoolExecutor(threads) as pool:
        return list(pool.map(function, items))
