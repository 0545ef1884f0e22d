"""Calls that go on while something happens to the cluster, and a record of those that failed."""

import http.client
import itertools
import json
import secrets
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from types import TracebackType

from tests.system.containers.lab import say

_TIMEOUT_SECONDS = 60.0
_CONNECT_SECONDS = 5.0
_PAUSE_SECONDS = 0.2
Address = tuple[str, int]


@dataclass(slots=True)
class Record:
    """The outcomes of all calls."""

    succeeded: int = 0
    repeated: list[str] = field(default_factory=list[str])
    """Why each repetition was necessary."""
    slowest_seconds: float = 0.0
    failures: list[str] = field(default_factory=list[str])


class Calls:
    """Calls ``greet`` of a service until the end of the block, which fails if one of them failed.

    A call goes to the next address only if it can't connect, as with a load balancer.
    ``repeat``: it is also repeated if it gets no response, with the same idempotency key.
    """

    def __init__(
        self,
        name: str,
        addresses: Callable[[], Sequence[Address]],
        *,
        repeat: bool = False,
        service: str = "Greeter",
    ) -> None:
        self.record = Record()
        self._name = name
        self._addresses = addresses
        self._repeat = repeat
        self._path = f"/{service}/greet"
        self._turn = itertools.count()
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> "Calls":
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None
    ) -> None:
        self._is_over.set()
        self._thread.join()
        record = self.record
        say(
            f"  {self._name}: {record.succeeded} calls succeeded, with "
            f"{len(record.repeated)} repetitions, and {len(record.failures)} failed; "
            f"the slowest took {record.slowest_seconds:.1f} s"
        )
        for cause in (*record.repeated, *record.failures):
            say(f"    {cause}")
        if kind is None:
            assert record.succeeded, f"{self._name}: there was no call"
            assert not record.failures, f"{self._name}: {len(record.failures)} calls failed"

    def _run(self) -> None:
        while not self._is_over.is_set():
            key = secrets.token_hex(8)
            began, deadline = time.monotonic(), time.monotonic() + _TIMEOUT_SECONDS
            failure = self._call(key)
            while failure and self._repeat and time.monotonic() < deadline:
                self.record.repeated.append(f"repeated after {failure}")
                time.sleep(_PAUSE_SECONDS)
                failure = self._call(key)
            seconds = time.monotonic() - began
            self.record.slowest_seconds = max(self.record.slowest_seconds, seconds)
            if failure:
                self.record.failures.append(f"{time.strftime('%T')} {key}: {failure}")
            else:
                self.record.succeeded += 1
            self._is_over.wait(_PAUSE_SECONDS)

    def _call(self, key: str) -> str:
        """Calls once, and returns what failed, or nothing."""
        addresses = self._addresses()
        refusals = list[str]()
        for _ in addresses:
            host, port = addresses[next(self._turn) % len(addresses)]
            connection = http.client.HTTPConnection(host, port, timeout=_CONNECT_SECONDS)
            try:
                connection.connect()
                connection.sock.settimeout(_TIMEOUT_SECONDS)
            except OSError as error:
                refusals.append(f"{host}:{port} {error}")
                continue
            try:
                headers = {"content-type": "application/json", "idempotency-key": key}
                connection.request("POST", self._path, json.dumps(key), headers)
                response = connection.getresponse()
                body = response.read()
            except (OSError, http.client.HTTPException) as error:
                return f"{host}:{port} {error!r}"
            finally:
                connection.close()
            is_right = response.status == 200 and json.loads(body) == f"Hello, {key}!"
            return "" if is_right else f"{host}:{port} {response.status} {body[:300]!r}"
        return f"no address accepts connections: {', '.join(refusals)}"
