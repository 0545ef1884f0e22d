"""The handlers of the cluster benchmark. Each returns the name of the node that it ran beside."""

import os

from perdure import Object, Service, handler, state, step

NODE = os.environ["BENCH_NODE"]
bench = Service(os.environ.get("BENCH_SERVICE", "Bench"))


@step(thread=False)
def same(number: int) -> int:
    return number


@step(thread=False)
def record(line: str) -> None:
    with open(os.environ["BENCH_LEDGER"], "a") as ledger:
        ledger.write(f"{line}\n")


@bench.handler
async def steps(count: int) -> str:
    for number in range(count):
        await same(number)
    return NODE


@bench.handler
async def recorded(name: str) -> str:
    """Runs three steps, each of which writes a line to the ledger whenever it runs."""
    for number in range(3):
        await record(f"{name}/{number}")
    return NODE


if "BENCH_SERVICE" not in os.environ:  # Objects always run on the nodes' own workers.

    class Counter(Object):
        total = state(0)

        @handler
        async def add(self, amount: int) -> str:
            self.total += amount
            return NODE

        @handler
        async def forward(self, key: str) -> str:
            return await Counter(key).add(1)

        @handler
        async def discard(self, payload: str) -> str:
            return NODE
