"""Compares the cost of pages with 10,000 and 100,000 invocations: ``python -m bench.page_costs``.

A page's cost is the server's CPU time for all of its requests, after cached results have expired.
Both nodes have the same work in flight. The exit status is 1 if a cost more than doubles.

The ratio is highest if only the larger node has enough failures to reach the caps of the counts,
as with ``--failed 0.25``.
"""

import argparse
import http.client
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import median

from bench.admin_lists import commit, open_store, running_node
from bench.processes import Process
from perdure.core.hashing import hash_parts, key_partition_key
from perdure.core.ids import make_invocation_id, partition_of
from perdure.engine.tables import invocations as table
from perdure.engine.tables.invocations import HandlerKind, InvocationOutcome, Status, Target
from perdure.storage.data_directory import PARTITIONS_FOLDER

_SIZES = (10_000, 100_000)
_RATIO_MAX = 2
_DAY_MS = 86_400_000
_CACHED_SECONDS = 10.5
_PAUSED = 100
_RARE = 20
_FRAME = ("/perdure/session", "/perdure/cluster")
_PAGES = {
    "overview": (
        *("/perdure/overview", "/perdure/overview/failed", "/perdure/overview/history"),
        *("/perdure/history?range=1h", "/services", "/deployments", "/perdure/deployments"),
    ),
    **{
        service: (
            f"/services/{service}",
            f"/perdure/overview/handlers?service={service}",
            f"/perdure/invocations?order=newest&limit=15&scan=5000&partial=true&service={service}",
            f"/perdure/history?range=1h&service={service}",
        )
        for service in ("Shop", "Cart", "DjangoTask", "RareService", "RareObject")
    },
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.page_costs", description=__doc__)
    parser.add_argument("--failed", type=float, default=1, help="the percentage that failed")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    costs = {page: [list[float]() for _ in _SIZES] for page in _PAGES}
    with ExitStack() as stack:
        nodes = []
        for size in _SIZES:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="pages-")))
            with running_node(folder):
                pass  # it creates the data directory
            _fill(next(folder.rglob(PARTITIONS_FOLDER)), size, options.failed)
            nodes.append(stack.enter_context(running_node(folder)))
        for _ in range(options.rounds):
            time.sleep(_CACHED_SECONDS)
            for page, paths in _PAGES.items():
                for samples, (port, node) in zip(costs[page], nodes, strict=True):
                    samples.append(_cpu_ms(port, node, (*_FRAME, *paths)))
    ratios = []
    for page, both in costs.items():
        small, large = map(median, both)
        ratios.append(large / small)
        print(f"{page:<12} {small:6.1f} ms {large:6.1f} ms  ratio {ratios[-1]:.2f}")
    sys.exit(max(ratios) > _RATIO_MAX)


def _fill(folder: Path, count: int, failed_percent: float) -> None:
    stores = [open_store(folder / str(each), each) for each in range(len([*folder.iterdir()]))]
    start_ms = round(time.time() * 1000) - _DAY_MS
    source = table.Source(table.SourceKind.INGRESS)
    for number in range(count):
        at_ms, target = start_ms + number * _DAY_MS // count, _target(number)
        key = key_partition_key(target.key) if target.key else hash_parts(number)
        id = make_invocation_id(key, at_ms << 80 | number)
        store = stores[partition_of(key, len(stores))]
        spec = table.Spec(number, target, source, None, at_ms, 0, None, _DAY_MS, 0)
        progress = table.Progress(2, 2, None, at_ms, at_ms, 0, False)
        status = Status.PAUSED if number >= count - _PAUSED else Status.COMPLETED
        store.statuses.put(table.status_key(status, at_ms, id), 0)
        store.targets.put(table.target_key(target, at_ms, id), 0)
        if status is Status.PAUSED:
            store.invocations.put(id, table.Paused(spec, progress))
        elif hash_parts(number, "outcome") % 10_000 < 100 * failed_percent:
            outcome = InvocationOutcome.FAILED
            store.invocations.put(id, table.Completed(spec, progress, at_ms, False, None, outcome))
            store.outcomes.put(table.outcome_key(outcome, at_ms, id), 0)
            store.results.put(id, spec, table.Failure(500, f"payment {number} was refused"))
        else:
            store.invocations.put(id, table.Completed(spec, progress, at_ms, True))
            store.results.put(id, spec, table.Success(b'"done"'))
    for store in stores:
        commit(store)
        store.close()


def _target(number: int) -> Target:
    """Returns an invocation's target. The rarely used services have only the oldest invocations."""
    if number < _RARE:
        if number % 2:
            return Target("RareService", "run", None, HandlerKind.SERVICE)
        return Target("RareObject", "run", str(number), HandlerKind.EXCLUSIVE)
    return (
        Target("Shop", "order", None, HandlerKind.SERVICE),
        Target("Cart", "pay", str(number), HandlerKind.EXCLUSIVE),
        Target("DjangoTask", "run", f"shop.tasks.task_{number % 23}", HandlerKind.SHARED),
    )[number % 3]


def _cpu_ms(port: int, node: Process, paths: tuple[str, ...]) -> float:
    with closing(http.client.HTTPConnection("127.0.0.1", port)) as connection:
        before_ns = node.cpu_ns()
        for path in paths:
            connection.request("GET", path)
            response = connection.getresponse()
            body = response.read()
            # The services aren't registered, but that lookup reads no invocations either way.
            assert response.status == (404 if path.startswith("/services/") else 200), body
        return (node.cpu_ns() - before_ns) / 1e6


if __name__ == "__main__":
    main()
