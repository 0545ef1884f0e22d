"""Services for the upgrade tests: ``python -m tests.system.process.upgrade_services``.

They must stay as they are: journals in tests/system/process/data were recorded with this code. Each
step writes a line to the file named by ``STEPS_FILE``, so that a step that runs twice is seen.
"""

import os
from datetime import timedelta
from pathlib import Path

import restate
from examples.python.serving import serve

_STEPS_FILE = Path(os.environ.get("STEPS_FILE", "steps.log"))

stock = restate.VirtualObject("Stock")
order = restate.Workflow("Order")
bank = restate.Service("Bank")
claim = restate.Service("Claim")
refund = restate.Workflow("Refund")


def _note(step: str) -> str:
    with _STEPS_FILE.open("a") as file:
        file.write(f"{step}\n")
    return step


@stock.handler()
async def add(context: restate.ObjectContext, count: int) -> int:
    left = (await context.get("left", type_hint=int) or 0) + count
    context.set("left", left)
    return left


@stock.handler()
async def hold(context: restate.ObjectContext, count: int) -> int:
    """Takes some, and keeps the key until an awakeable is resolved."""
    left = (await context.get("left", type_hint=int) or 0) - count
    await context.run_typed("held", lambda: _note(f"held {context.key()}"))
    name, released = context.awakeable(type_hint=str)
    context.set("awakeable", name)
    await released
    context.set("left", left)
    return left


@order.main()
async def place(context: restate.WorkflowContext, item: str) -> str:
    """Pays, waits for the parcel, and confirms."""
    paid = await context.run_typed("paid", lambda: _note(f"paid {context.key()}"))
    left = await context.object_call(add, key=item, arg=-1)
    parcel = await context.promise("parcel", type_hint=str).value()
    confirmed = await context.run_typed("confirmed", lambda: _note(f"confirmed {context.key()}"))
    return f"{paid}, {parcel}, {confirmed}, {left} left"


@order.handler()
async def ship(context: restate.WorkflowSharedContext, parcel: str) -> None:
    await context.promise("parcel", type_hint=str).resolve(parcel)


@bank.handler()
async def transfer(context: restate.Context, seconds: int) -> str:
    """Two steps with a sleep between them."""
    begun = await context.run_typed("begun", lambda: _note("transfer begun"))
    await context.sleep(timedelta(seconds=seconds))
    done = await context.run_typed("done", lambda: _note("transfer done"))
    return f"{begun}, {done}"


@bank.handler()
async def audit(context: restate.Context, year: int) -> str:
    """Fails until the file ``audited`` exists beside the steps."""
    await context.run_typed("opened", lambda: _note(f"opened {year}"))
    if not (_STEPS_FILE.parent / "audited").exists():
        raise RuntimeError("the books are not there yet")
    return f"audited {year}"


def _note_if_allowed(step: str) -> str:
    """Fails with a terminal error until a file with the step's name exists beside the steps."""
    if not (_STEPS_FILE.parent / step).exists():
        raise restate.TerminalError(f"not {step}")
    return _note(step)


@claim.handler()
async def file(context: restate.Context, _amount: int) -> str:
    """Fails if its call does."""
    filed = await context.run_typed("filed", lambda: _note("filed"))
    return f"{filed}, {await context.service_call(review, arg=None)}"


@claim.handler()
async def review(context: restate.Context) -> str:
    """Fails in its second step, until the file ``approved`` exists."""
    read = await context.run_typed("read", lambda: _note("read"))
    approved = await context.run_typed("approved", lambda: _note_if_allowed("approved"))
    return f"{read}, {approved}"


@claim.handler()
async def appeal(context: restate.Context, seconds: int) -> str:
    """Fails in its first step until the file ``heard`` exists, and then sleeps."""
    heard = await context.run_typed("heard", lambda: _note_if_allowed("heard"))
    await context.sleep(timedelta(seconds=seconds))
    decided = await context.run_typed("decided", lambda: _note("decided"))
    return f"{heard}, {decided}"


@refund.main()
async def pay(context: restate.WorkflowContext, amount: int) -> str:
    """Sets its state, and then fails in its second step until the file ``refunded`` exists."""
    context.set("amount", amount)
    checked = await context.run_typed("checked", lambda: _note("checked"))
    refunded = await context.run_typed("refunded", lambda: _note_if_allowed("refunded"))
    return f"{checked}, {refunded} {await context.get('amount', type_hint=int)}"


if __name__ == "__main__":
    serve([stock, order, bank, claim, refund])
