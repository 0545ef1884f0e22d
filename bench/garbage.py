"""``python -m bench.garbage``: the share of a worker's CPU time that garbage collection takes.

One worker of ``perdure up`` serves three-step calls. It times its own collections with
``gc.callbacks``, so both terms of each share come from the same process and the same calls.
"""

import argparse
import json
import tempfile
import urllib.request
from contextlib import closing
from pathlib import Path
from statistics import median

from bench.loadgen import Generator, Load
from bench.processes import ROOT, BenchFailed
from bench.systems.program import Program

CLIENTS = (50, 500)
_PROGRAM = ROOT / "bench" / "apps" / "collections_app.py"
_WARM_UP_CALLS = 500
_DEADLINE_S = 300.0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--calls", type=int, default=4000, help="per round and number of clients")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="bench-garbage-") as name:
        server = Program(Path(name), _PROGRAM)
        port = server.port
        try:
            server.launch()
            server.prepare()
            with closing(Generator()) as generator:
                for clients in CLIENTS:
                    measure(generator, port, clients, _WARM_UP_CALLS)
                    rounds = range(options.rounds)
                    rows = [measure(generator, port, clients, options.calls) for _ in rounds]
                    _report(clients, rows)
        finally:
            server.shut_down()


def measure(generator: Generator, port: int, clients: int, calls: int) -> tuple[float, float]:
    """Returns the worker's CPU seconds per call: in collections, and in total."""
    before = _read_clocks(port)
    load = Load(port, "/Collections/count", b"{n}", calls, clients, deadline_s=_DEADLINE_S)
    outcome = generator.drive(load)
    if outcome.statuses != {200: calls}:
        raise BenchFailed(f"some calls failed: {outcome.statuses}")
    after = _read_clocks(port)
    return (after[0] - before[0]) / calls, (after[1] - before[1]) / calls


def _read_clocks(port: int) -> list[float]:
    request = urllib.request.Request(f"http://127.0.0.1:{port}/Collections/clocks", method="POST")
    with urllib.request.urlopen(request, timeout=_DEADLINE_S) as response:
        clocks: list[float] = json.load(response)
    return clocks


def _report(clients: int, rows: list[tuple[float, float]]) -> None:
    shares = [collections_s / total_s for collections_s, total_s in rows]
    collections_us, total_us = (median(column) * 1e6 for column in zip(*rows, strict=True))
    print(
        f"{clients} clients: {median(shares):.1%} ({min(shares):.1%} to {max(shares):.1%}), "
        f"{collections_us:.0f} of {total_us:.0f} microseconds per call",
        flush=True,
    )


if __name__ == "__main__":
    main()
