"""What continuous backup costs in requests, throughput and CPU time."""

import time
from collections import Counter
from collections.abc import Iterator
from statistics import median

from bench.backup.node import Node, Row, Run
from bench.footprint import read_usage
from bench.intervals import Verdict, at_least, estimate_median
from bench.loadgen import Outcome
from bench.rounds import say

_CLIENTS = 50
_TURN_SECONDS = 2  # long enough to include an upload


def measure_requests(run: Run) -> Iterator[Row]:
    seconds, methods = run.size(10), run.store.methods
    with run.node() as node:
        node.start()
        node.wait_backed_up()
        node.load(2, _CLIENTS)  # lets the housekeeping after the first set finish
        methods.clear()
        elapsed = node.load(seconds, _CLIENTS).seconds
        yield _request_row("busy", Counter(methods), elapsed, rate_max=3.5)  # 1 PUT, 2 GETs
        node.wait_backed_up()
        methods.clear()
        time.sleep(seconds)
        yield _request_row("idle", Counter(methods), seconds, rate_max=0)


def measure_throughput(run: Run) -> Iterator[Row]:
    """Loads two nodes in turns. Both take snapshots, but only one uploads increments."""
    with run.node() as on, run.node("--set", "snapshots.log-interval=never") as off:
        turns: dict[Node, list[Outcome]] = {on: [], off: []}
        for node in turns:
            node.start()
            node.administer("POST", "/perdure/snapshots")
            node.load(_TURN_SECONDS, _CLIENTS)
        on.wait_backed_up()
        cpu_before = {node: read_usage(node).server.cpu_s for node in turns}
        for number in range(run.size(20)):
            for node in (on, off) if number % 2 else (off, on):
                turns[node].append(node.load(_TURN_SECONDS, _CLIENTS))
            say(f"  {turns[on][-1].rate:,.0f} calls/s with, {turns[off][-1].rate:,.0f} without")
        on.wait_backed_up()
        # CPU time covers the whole run, because a turn's last upload happens after the turn.
        on_us, off_us = (
            (read_usage(node).server.cpu_s - cpu_before[node])
            * 1e6
            / sum(turn.answered for turn in turns[node])
            for node in turns
        )
    ratio = estimate_median([a.rate / b.rate for a, b in zip(turns[on], turns[off], strict=True)])
    bound = at_least(0.95)
    on_rate, off_rate = (median(turn.rate for turn in each) for each in turns.values())
    yield Row(
        "Throughput with continuous backup, relative to without",
        f"{ratio.middle:.3f} (95% interval {ratio.low:.3f} to {ratio.high:.3f}; "
        f"{on_rate:,.0f} and {off_rate:,.0f} calls/s)",
        str(bound),
        bound.judge(ratio),
    )
    yield Row("Server CPU time per three-step call", f"{on_us:,.0f} µs (without: {off_us:,.0f} µs)")


def _request_row(state: str, counts: Counter[str], seconds: float, rate_max: float) -> Row:
    rate = counts.total() / seconds
    details = ", ".join(f"{count} {method}" for method, count in sorted(counts.items())) or "none"
    measured = f"{rate:.1f} ({details} in {seconds:.0f} s)"
    verdict = Verdict.of(rate <= rate_max)
    return Row(f"Store requests per second, {state}", measured, f"≤ {rate_max:g}", verdict)
