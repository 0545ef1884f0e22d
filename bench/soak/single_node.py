"""The soak of a single node, which runs under ``perdure up`` without faults or restarts.

Retention is short, so the stored data reaches a steady state within two minutes.
"""

import contextlib
import http.client
import json
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from pathlib import Path

from bench.footprint import disk_mb, read_usage
from bench.processes import ROOT, BenchFailed
from bench.soak.growth import Sample, footprint_columns, report_growth
from bench.systems.program import Program

_PROGRAM = ROOT / "bench" / "apps" / "soak_app.py"
_SETTINGS = ("retention.journal=20s", "retention.idempotency=20s")
_SAMPLE_SECONDS = 5
_CLIENTS = 64
_KEYS = 100


class Clients:
    """The actions of the load. Each request has a connection of its own."""

    def __init__(self, system: Program) -> None:
        self._system = system

    def plan_round(self, number: int) -> list[Callable[[], object]]:
        """Returns one action of each kind."""
        return [
            partial(self._call, "/Soak/steps", 0),
            partial(self._call, "/Soak/steps", 3),
            partial(self._call, "/Soak/steps", 1, key=f"round-{number}"),
            partial(self._call, "/Soak/calls", 3),
            partial(self._call, "/Soak/retry"),
            partial(self._call, "/Soak/fail", status=422),
            partial(self._call, "/Soak/give_up", False, status=422),
            partial(self._call, "/Soak/give_up", True, status=422),
            partial(self._call, "/Soak/sleep", 0.1),
            partial(self._call, "/Soak/sleep/send", 90, status=202),
            partial(self._call, "/Soak/steps/send?delay=5s", 1, status=202),
            partial(self._call, f"/Recent/{number % _KEYS}/add", f"{number:0200}"),
            *(
                partial(self._interrupt, handler, verb)
                for handler in ("work", "sleep")
                for verb in ("cancel", "kill")
            ),
            self._disconnect,
        ]

    def _call(self, path: str, argument: object = None, status: int = 200, key: str = "") -> bytes:
        with contextlib.closing(self._request(path, argument, key)) as connection:
            response = connection.getresponse()
            body = response.read()
        if response.status != status:
            raise BenchFailed(f"{path} returned {response.status}, expected {status}")
        return body

    def _interrupt(self, handler: str, verb: str) -> None:
        sent = json.loads(self._call(f"/Soak/{handler}/send", 30, status=202))
        time.sleep(0.1)
        self._system.administer("PATCH", f"/invocations/{sent['invocationId']}/{verb}")

    def _disconnect(self) -> None:
        with contextlib.closing(self._request("/Soak/work", 0.3)):
            time.sleep(0.1)

    def _request(self, path: str, argument: object, key: str = "") -> http.client.HTTPConnection:
        body = None if argument is None else json.dumps(argument)
        headers = {"content-type": "application/json"} if body else {}
        if key:
            headers["idempotency-key"] = key
        connection = http.client.HTTPConnection("127.0.0.1", self._system.port, timeout=60)
        connection.request("POST", path, body, headers)
        return connection


def soak(minutes: float, rate: float, folder: Path) -> int:
    """Runs the load, prints the report, and returns the exit code."""
    system = Program(folder, _PROGRAM, _SETTINGS)
    try:
        system.launch()
        system.prepare()
        samples, errors = _run_load(system, minutes, rate)
    finally:
        system.stop()
    report_growth(samples)
    for error, count in Counter(errors).most_common():
        print(f"FAILED {count} times: {error}")
    return int(bool(errors))


def _run_load(system: Program, minutes: float, rate: float) -> tuple[list[Sample], list[str]]:
    """Returns the samples, and the errors of all actions that failed."""
    clients, samples, errors = Clients(system), list[Sample](), list[str]()
    pids, started = system.measured[0].tree(), time.perf_counter()

    def record(action: Future[object]) -> None:
        if action.exception():
            errors.append(repr(action.exception()))

    with ThreadPoolExecutor(_CLIENTS) as pool:
        for number in range(int(minutes * 60 * rate) + 1):
            time.sleep(max(0, started + number / rate - time.perf_counter()))
            for action in clients.plan_round(number):
                pool.submit(action).add_done_callback(record)
            if number / rate < len(samples) * _SAMPLE_SECONDS:
                continue
            system.measured[0].check_running()
            if system.measured[0].tree() != pids:
                raise BenchFailed("the worker was restarted")
            samples.append(_sample(system, (time.perf_counter() - started) / 60))
            if len(samples) == 1:
                print(*samples[0], "errors", sep="  ")
            if (len(samples) - 1) * _SAMPLE_SECONDS % 60 == 0:
                cells = (f"{value:{len(name)}.1f}" for name, value in samples[-1].items())
                print(*cells, f"{len(errors):6}", sep="  ", flush=True)
    return samples, errors


def _sample(system: Program, minute: float) -> Sample:
    sample = {"minute": minute}
    for name, footprint in read_usage(system)._asdict().items():
        sample |= footprint_columns(name, footprint)
    data = system.folder / "data"
    return sample | {"tables MB": disk_mb(data, "*.mdb"), "all disk MB": disk_mb(data)}
