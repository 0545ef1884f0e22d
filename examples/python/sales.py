"""A sale in three steps, and a till that counts sales: ``python -m examples.python.sales``.

Each step writes two lines to ``steps.log`` (or to the file named by ``STEPS_FILE``): ``ran`` when
it runs, and ``seen`` once its result is recorded. After ``seen`` it must never run again.
"""

import os
from pathlib import Path

import restate
from examples.python.serving import serve
from restate import Context, ObjectContext

STEPS_FILE = Path(os.environ.get("STEPS_FILE", "steps.log"))
STEPS = ("reserve", "charge", "ship")


def note(kind: str, sale: str, step: str) -> None:
    """Appends a line to the step log."""
    with STEPS_FILE.open("a") as file:
        file.write(f"{kind} {sale} {step}\n")


till = restate.VirtualObject("Till")
sales = restate.Service("Sales")


@till.handler()
async def add(ctx: ObjectContext, count: int) -> int:
    """Adds to the sales count and returns the total. Pass zero to read it."""
    counted = (await ctx.get("count", type_hint=int) or 0) + count
    ctx.set("count", counted)
    return counted


@sales.handler()
async def sell(ctx: Context, sale: str) -> str:
    """Reserves, charges and ships; then the seller's till counts the sale."""
    for step in STEPS:

        def act(step: str = step) -> str:
            note("ran", sale, step)
            return step

        note("seen", sale, await ctx.run_typed(step, act))
    await ctx.object_call(add, key=sale.partition("-")[0], arg=1)
    return f"sold {sale}"


if __name__ == "__main__":
    serve([till, sales])
