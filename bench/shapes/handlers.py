"""A backlog that is spread over many handlers, while many workers are full."""

import math
from collections.abc import Iterator, Sequence
from functools import partial

from bench.shapes.node import FINISHED, PROGRAM, Node, Nodes
from bench.shapes.shape import Figures, Shape, Target

_PROGRAM = PROGRAM.with_name("handlers_app.py")
_HANDLERS_PER_WORKER = 10
_CLUSTER_SIZE = 3
_SLOTS_PER_WORKER = 4
_UNQUEUED, _QUEUED = range(2), range(2, 10)
"""The rounds of each phase. A round calls every handler once."""
_RATIO = Target("server CPU per call, against no backlog", at_most=2)
_TAKEOVERS = Target("leader changes", at_most=0)


def measure_handlers(nodes: Nodes, sizes: Sequence[int]) -> Iterator[Figures]:
    """A backlog of many handlers, with a worker for every ten of them"""
    for size in sizes:
        workers = max(size // _HANDLERS_PER_WORKER, 1)
        per_node = math.ceil(workers / (_CLUSTER_SIZE if nodes.is_cluster else 1))
        options = "--processes", str(per_node), "--concurrency", str(_SLOTS_PER_WORKER)
        environment = {"BENCH_HANDLERS": str(size)}
        with nodes.start(program=_PROGRAM, environment=environment, worker_options=options) as node:
            node.wait_until(partial(_has_workers, node, workers), "starting workers")
            if nodes.is_cluster:  # A new cluster moves leaders on purpose.
                node.wait_until(partial(_is_balanced, node), "balancing leaders")
            epochs = _sum_epochs(node) if nodes.is_cluster else 0
            figures = _compare(node, size, workers)
            if nodes.is_cluster:
                figures[_TAKEOVERS.figure] = _sum_epochs(node) - epochs
            yield figures


def _compare(node: Node, handlers: int, workers: int) -> Figures:
    def call_each(rounds: range, suffix: str) -> None:
        for round in rounds:
            body = f'{{"first": {round * handlers}, "offset": {{n}}}}'
            clients = workers * _SLOTS_PER_WORKER // 2
            node.load(f"/Tasks/task{{n}}{suffix}", range(handlers), body, clients)

    def ms_per_call(rounds: range, started_s: float) -> float:
        node.wait_marked(FINISHED, rounds.stop * handlers)
        return (node.usage().server.cpu_s - started_s) / (len(rounds) * handlers) * 1e3

    started_s = node.usage().server.cpu_s
    call_each(_UNQUEUED, "")
    unqueued_ms = ms_per_call(_UNQUEUED, started_s)

    started_s, gate = node.usage().server.cpu_s, node.marks.with_name("closed")
    gate.touch()
    call_each(_QUEUED, "/send")
    gate.unlink()
    queued_ms = ms_per_call(_QUEUED, started_s)
    return {
        "server CPU per call without a backlog, ms": unqueued_ms,
        "server CPU per call with a backlog, ms": queued_ms,
        _RATIO.figure: queued_ms / unqueued_ms,
    }


def _has_workers(node: Node, count: int) -> bool:
    return len(node.administer("GET", "/perdure/workers")["workers"]) >= count


def _is_balanced(node: Node) -> bool:
    status = node.administer("GET", "/perdure/cluster")
    leads = [row["leads"] for row in status["nodes"]]
    is_complete = len(leads) == _CLUSTER_SIZE and sum(leads) == len(status["partitions"])
    return is_complete and max(leads) - min(leads) <= 1


def _sum_epochs(node: Node) -> int:
    """Returns the sum of the leader epochs, which rises with each change of leader."""
    return sum(row["epoch"] for row in node.administer("GET", "/perdure/cluster")["partitions"])


SHAPES = {"handlers": Shape(measure_handlers, (50, 500), (_RATIO, _TAKEOVERS))}
