"""Shapes with one large job: a wide fan-out, a long journal or a large value."""

from collections.abc import Iterator, Sequence

from bench.footprint import Usage
from bench.shapes.node import FINISHED, STARTED, Node, Nodes
from bench.shapes.shape import Figures, Shape, Target

_PROGRAM = "bench.apps.jobs_app"
_POLLS = 4


def measure_gather(nodes: Nodes, sizes: Sequence[int]) -> Iterator[Figures]:
    """A gather of calls"""
    return _call_with_sizes(nodes, sizes, "gather_calls", "call")


def measure_timeouts(nodes: Nodes, sizes: Sequence[int]) -> Iterator[Figures]:
    """A gather of steps that all have the same timeout"""
    return _call_with_sizes(nodes, sizes, "gather_with_timeouts", "step")


def measure_overlaps(nodes: Nodes, sizes: Sequence[int]) -> Iterator[Figures]:
    """A gather of tasks that each store a step while they await another"""
    return _call_with_sizes(nodes, sizes, "overlap_steps", "task")


def measure_leftovers(nodes: Nodes, sizes: Sequence[int]) -> Iterator[Figures]:
    """A handler that returns while some tasks are running steps, and as many are asleep"""
    return _call_with_sizes(nodes, sizes, "leave_tasks", "task")


def measure_rows(nodes: Nodes, sizes: Sequence[int]) -> Iterator[Figures]:
    """A step that returns rows with decimals and datetimes, whose types aren't declared"""
    return _call_with_sizes(nodes, sizes, "count_rows", "row")


def measure_limited(nodes: Nodes, sizes: Sequence[int]) -> Iterator[Figures]:
    """Invocations that each gather 100 steps, in a service that runs ten steps at a time"""
    with nodes.start(program=_PROGRAM) as node:
        for size in sizes:
            before = node.idle_usage()
            node.load("/Limited/campaign", range(size), clients=size)
            yield _cpu_since(node, before, size, "invocation")


def measure_backoff(nodes: Nodes, sizes: Sequence[int]) -> Iterator[Figures]:
    """Calls, ten at a time, while a step of the same handler is backing off"""
    for size in sizes:
        with nodes.start(program=_PROGRAM) as node:
            before = node.idle_usage()
            node.call("/Jobs/back_off/send", size)
            node.wait_marked(FINISHED, 1)
            yield _cpu_since(node, before, size, "call") | {"attempts": node.call("/Jobs/attempts")}


def measure_replay(nodes: Nodes, sizes: Sequence[int]) -> Iterator[Figures]:
    """Waking a handler that was suspended after many steps"""
    for size in sizes:
        with nodes.start(program=_PROGRAM) as node:
            invocation = node.call("/Jobs/replay/send", size)["invocationId"]
            node.wait_marked(STARTED, 1)
            _wait_suspended(node)
            before = node.idle_usage()
            node.administer("PATCH", f"/invocations/{invocation}/cancel")
            node.wait_marked(FINISHED, 1)
            yield _cpu_since(node, before, size, "step")


def measure_poller(nodes: Nodes, sizes: Sequence[int]) -> Iterator[Figures]:
    """A synchronous handler that polls every two seconds after many steps"""
    for size in sizes:
        with nodes.start(program=_PROGRAM) as node:
            node.call("/Jobs/poll/send", {"count": size, "polls": 1 + _POLLS})
            node.wait_marked(STARTED, 1)
            before = node.usage()
            node.wait_marked(STARTED, 1 + _POLLS)
            yield _cpu_since(node, before, _POLLS, "poll")


def _call_with_sizes(
    nodes: Nodes, sizes: Sequence[int], handler: str, unit: str
) -> Iterator[Figures]:
    with nodes.start(program=_PROGRAM) as node:
        for size in sizes:
            before = node.idle_usage()
            node.call(f"/Jobs/{handler}", size)
            yield _cpu_since(node, before, size, unit)


def _wait_suspended(node: Node) -> None:
    path = "/perdure/invocations?status=suspended"
    node.wait_until(lambda: bool(node.administer("GET", path)["invocations"]), "suspending")


def _cpu_since(node: Node, before: Usage, count: int, unit: str) -> Figures:
    return {f"CPU per {unit}, ms": (node.usage().cpu_s - before.cpu_s) / count * 1e3}


def _constant_cpu(unit: str) -> Target:
    return Target(f"CPU per {unit}, ms", 1.5, is_ratio=True)


SHAPES = {
    "gather": Shape(measure_gather, (1_000, 10_000), (_constant_cpu("call"),)),
    "timeouts": Shape(measure_timeouts, (1_000, 10_000), (_constant_cpu("step"),)),
    "overlaps": Shape(measure_overlaps, (200, 2_000), (_constant_cpu("task"),)),
    "leftovers": Shape(measure_leftovers, (200, 2_000), (_constant_cpu("task"),)),
    "rows": Shape(measure_rows, (2_000, 20_000), (_constant_cpu("row"),)),
    "limited": Shape(measure_limited, (10, 100), (_constant_cpu("invocation"),)),
    "backoff": Shape(measure_backoff, (300, 3_000), (_constant_cpu("call"), Target("attempts", 5))),
    "replay": Shape(measure_replay, (1_000, 10_000), (_constant_cpu("step"),)),
    "poller": Shape(measure_poller, (200, 2_000), (_constant_cpu("poll"),)),
}
