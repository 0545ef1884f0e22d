"""Subscriptions beside those of the reference server: ``python -m bench.subscriptions``.

A real Kafka broker has the topic, and a handler of the Python SDK gets its records. Latency is from
the record's time, which the producer sets, to the first line of the handler. CPU is that of the
server's process. As root, everything runs in a network of its own. Needs Java 17 and Maven.
"""

import argparse
import json
import signal
import statistics
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

from tests.integrations.kafka.broker import KafkaBroker, find_jars

from bench import sandbox
from bench.processes import BenchFailed, Process, free_port
from bench.systems.restate_sdk import Perdure, Reference, SdkServer, reference_binary

SYSTEMS: dict[str, type[SdkServer]] = {"perdure": Perdure, "reference": Reference}
_SINGLE_RECORDS = 200
_DEADLINE_S = 300.0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    parser.add_argument("--count", type=int, default=20_000, help="records that are read at once")
    parser.add_argument("--rounds", type=int, default=1)
    options = parser.parse_args()
    # The first process of a namespace ignores the signal otherwise, and its children end.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    if not sandbox.is_inside():
        find_jars()
        if "reference" in options.systems:
            reference_binary()
        if sandbox.can_isolate():
            return sandbox.enter(sys.argv[1:], "-", module="bench.subscriptions")
        print("runs in the machine's network: only root can create another", file=sys.stderr)
    with tempfile.TemporaryDirectory() as folder:
        broker = KafkaBroker(Path(folder))
        try:
            for number in range(options.rounds):
                for name in options.systems:
                    print(f"{name}: {measure(name, number, broker, options.count)}", flush=True)
        finally:
            broker.stop()
    return 0


def measure(name: str, number: int, broker: KafkaBroker, count: int) -> str:
    """Returns latencies of single records, and the CPU of an idle subscription and of many."""
    single, many = f"single-{name}-{number}", f"many-{name}-{number}"
    broker.create_topic(single)
    broker.create_topic(many)
    with tempfile.TemporaryDirectory(prefix=f"bench-{name}-") as folder:
        server = SYSTEMS[name](Path(folder))
        server.service_port = free_port()
        command = [sys.executable, "-m", "bench.apps.record_service", str(server.service_port)]
        service = Process(command, {}, Path(folder) / "service.log")
        server.services.append(service)
        try:
            service.wait_listening(server.service_port)
            server.launch()
            server.prepare()
            properties = {"bootstrap.servers": broker.address}
            post(server, "kafka-clusters", {"name": "main", "properties": properties})
            subscribe(server, single)
            late_ms = read_singly(server, broker, single)
            cpu = server.cpu_seconds()
            time.sleep(10)
            idle = (server.cpu_seconds() - cpu) / 10
            broker.send(many, *[(None, "x" * 100)] * count)
            cpu = server.cpu_seconds()
            subscribe(server, many)
            wait_for(server, count)
            cpu = server.cpu_seconds() - cpu
        finally:
            server.stop()
    percentiles = statistics.quantiles(late_ms, n=100)
    return (
        f"record to handler p10 {percentiles[9]:.1f} ms, p50 {percentiles[49]:.1f} ms, "
        f"p99 {percentiles[98]:.1f} ms; "
        f"{cpu / count * 1e6:.0f} µs of CPU a record; idle {idle:.2%} of a core"
    )


def read_singly(server: SdkServer, broker: KafkaBroker, topic: str) -> list[float]:
    """Returns the latencies of records that come one by one."""
    broker.send(topic, (None, "first"))
    wait_for(server, 1)
    for _ in range(_SINGLE_RECORDS):
        broker.send(topic, (None, "x"))
        time.sleep(0.03)
    return wait_for(server, _SINGLE_RECORDS)


def wait_for(server: SdkServer, count: int) -> list[float]:
    """Waits until the handler has got so many records, and returns their latencies."""
    found: list[float] = []
    deadline = time.monotonic() + _DEADLINE_S
    while len(found) < count:
        if time.monotonic() > deadline:
            raise BenchFailed(f"{server.name}: {len(found)} of {count} records have come")
        time.sleep(0.2)
        url = f"http://127.0.0.1:{server.port}/Records/taken"
        with urllib.request.urlopen(urllib.request.Request(url, method="POST")) as response:
            found += json.loads(response.read())
    return found


def subscribe(server: SdkServer, topic: str) -> None:
    options = {"auto.offset.reset": "earliest"}
    source, sink = f"kafka://main/{topic}", "service://Records/take"
    post(server, "subscriptions", {"source": source, "sink": sink, "options": options})


def post(server: SdkServer, path: str, document: object) -> None:
    url = f"http://127.0.0.1:{server.admin_port}/{path}"
    headers = {"content-type": "application/json"}
    request = urllib.request.Request(url, json.dumps(document).encode(), headers)
    urllib.request.urlopen(request).close()


if __name__ == "__main__":
    sys.exit(main())
