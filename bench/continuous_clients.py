"""Clients that call a cluster without interruption, to measure how long calls wait after a failure.

Each client calls an object of its own, so the calls spread over the partitions. It stays with one
node until a call fails there. Then it sends the call to the next node under the same idempotency
key. A client's pause is the time from a call's first attempt to its response.
"""

import http.client
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass
from types import TracebackType

from bench.processes import BenchFailed

_KEYS = tuple(f"pulse-{number}" for number in range(8))
_TIMEOUT_SECONDS = 60.0
_RETRY_SECONDS = 0.02
# Clients that pause between calls leave CPU time to the servers.
_PAUSE_SECONDS = 0.02


@dataclass(frozen=True, slots=True)
class _CompletedCall:
    began: float
    ended: float


class ContinuousClients:
    """Runs the clients as a context manager. There is one client for each object key."""

    def __init__(
        self, ingresses: Sequence[tuple[str, int]], run: str, keys: Sequence[str] = _KEYS
    ) -> None:
        self._ingresses = ingresses
        self._keys = keys
        self._run = run
        self._is_stopped = threading.Event()
        self._completed: list[list[_CompletedCall]] = [[] for _ in keys]
        self.errors: list[str] = []
        self._threads = [
            threading.Thread(target=self._run_client, args=(number,), daemon=True)
            for number in range(len(keys))
        ]

    def __enter__(self) -> "ContinuousClients":
        for thread in self._threads:
            thread.start()
        self.wait_completed(time.monotonic())
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._is_stopped.set()
        for thread in self._threads:
            thread.join()

    def wait_completed(self, since: float) -> float:
        """Waits until each client has the result of a call that it began after ``since``.

        Returns the longest time, counted from ``since``, that a client waited for one response, in
        seconds.
        """
        deadline = time.monotonic() + _TIMEOUT_SECONDS
        while not all(calls and calls[-1].began > since for calls in self._completed):
            if self.errors or time.monotonic() > deadline:
                raise BenchFailed(f"clients get no responses: {self.errors}")
            time.sleep(0.01)
        waits = (
            call.ended - max(call.began, since)
            for calls in self._completed
            for call in calls
            if call.ended > since
        )
        return max(waits)

    def _run_client(self, number: int) -> None:
        position, count = number, 0
        connection: http.client.HTTPConnection | None = None
        while not self._is_stopped.is_set():
            key, began = f"{self._run}-{number}-{count}", time.monotonic()
            count += 1
            while True:
                host, port = self._ingresses[position % len(self._ingresses)]
                connection = connection or http.client.HTTPConnection(
                    host, port, timeout=_TIMEOUT_SECONDS
                )
                status = _call(connection, self._keys[number], key)
                if status == 200:
                    break
                connection.close()
                connection = None
                position += 1
                if time.monotonic() - began > _TIMEOUT_SECONDS:
                    self.errors.append(f"client {number} got no result, last status {status}")
                    return
                time.sleep(_RETRY_SECONDS)
            self._completed[number].append(_CompletedCall(began, time.monotonic()))
            time.sleep(_PAUSE_SECONDS)


def _call(connection: http.client.HTTPConnection, object_key: str, key: str) -> int:
    """Returns the response's status, or 0 if there was no response."""
    headers = {"content-type": "application/json", "idempotency-key": key}
    try:
        connection.request("POST", f"/Counter/{object_key}/add", "1", headers)
        response = connection.getresponse()
        response.read()
    except (OSError, http.client.HTTPException):
        return 0
    return response.status
