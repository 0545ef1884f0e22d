"""What it costs to recover from an outage by continuing the failed invocations."""

from collections.abc import Iterator
from functools import partial

from bench.processes import BenchFailed
from bench.ratios.rows import CLIENTS, PROGRAM, Row, Run, cpu_each, measure_pairs
from bench.shapes.node import FINISHED, STARTED, Node
from perdure import SyncClient


def measure_continue(run: Run) -> Iterator[Row]:
    """Compares continuing with starting over, until every invocation has finished."""
    count = run.size(10_000)
    pairs = measure_pairs(
        partial(_recovery_cpu, run, count, from_failure=True),
        partial(_recovery_cpu, run, count, from_failure=False),
    )
    what = f"CPU per invocation to continue {count:,} from their failure / to start them over"
    yield Row(what, pairs, "ms", 2)


def _recovery_cpu(run: Run, count: int, *, from_failure: bool) -> float:
    """Fails invocations on a new node, and returns the CPU time per invocation to retry them."""
    with run.nodes.start(program=PROGRAM) as node:
        outage = node.marks.with_name("outage")
        outage.touch()
        node.load("/Shop/invoice/send", range(count), clients=CLIENTS)
        node.wait_marked(STARTED, count)
        outage.unlink()
        return cpu_each(node, count, partial(_recover, node, count, from_failure)).total


def _recover(node: Node, count: int, from_failure: bool) -> None:
    url, admin_url = (f"http://127.0.0.1:{p}" for p in (node.system.port, node.system.admin_port))
    with SyncClient(url, admin_url=admin_url) as client:
        result = client.list(status="failed").retry(from_failure=from_failure)
    # Skipping an invocation is cheap, and must not pass for retrying it.
    if (result.done, result.callees) != (count, count // 2 if from_failure else 0):
        raise BenchFailed(f"expected {count:,} invocations to be retried, but got {result}")
    node.wait_marked(FINISHED, count)
