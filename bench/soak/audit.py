"""Compares the ledger with what clients were told, and with the cluster's final state."""

import asyncio
import time
from collections import Counter
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path

from tests.system.process.ledger import LedgerReader, Line, check_steps

from bench.processes import BenchFailed
from bench.soak.clients import Load
from bench.soak.timeline import VIOLATION, Timeline
from perdure import TerminalError, Unreachable

# How long orders may take to finish. This covers their sleep, and the longest delay of a retry.
_FINISH_SECONDS = 90.0
# How long the cluster may be unreachable.
_REPAIR_SECONDS = 300.0


async def check_ledger(folder: Path, load: Load, timeline: Timeline) -> None:
    """Waits for the orders to finish, and records the violations that remain.

    Each account has its own file, so the ledger never has to fit in memory.

    Raises:
        BenchFailed: The accounts can't be read, or no order was accepted.
    """
    if not (total := sum(map(len, load.accepted.values()))):
        raise BenchFailed("no order was accepted")
    timeline.note(f"checking {total} accepted orders against the ledger")
    waited_s = credited = recorded = reruns = 0
    for account, accepted in load.accepted.items():
        with closing(LedgerReader(folder / account)) as ledger:
            while True:
                credits = await _read_credits(load, account)
                ledger.read_new()
                violations = audit_orders(ledger.lines, accepted, {account: credits})
                if not violations or waited_s >= _FINISH_SECONDS:
                    break
                # Time without a cluster doesn't count, or an outage would look like a loss.
                await asyncio.sleep(1)
                waited_s += 1
        steps = check_steps(ledger.lines)
        for violation in violations + steps.violations:
            timeline.fail(VIOLATION, violation)
        credited += credits
        recorded += len(steps.seen)
        reruns += steps.reruns
    timeline.note(f"{credited} orders credited, {recorded} steps recorded, {reruns} steps retried")


def audit_orders(
    lines: list[Line], accepted: Mapping[str, str | None], credits: Mapping[str, int]
) -> list[str]:
    """Returns the violations of this rule: each accepted order credits its account exactly once.

    Args:
        lines: The ledger, in which a replay may have repeated the end of an order.
        accepted: The acknowledged orders, each with its receipt if the client waited for one.
        credits: The final number of credits of each account.
    """
    ends = {(line.name, line.value) for line in lines if line.kind == "end"}
    orders = Counter(order for order, _ in ends)
    started = accepted.keys() | {line.name for line in lines}
    receipts = Counter(receipt for _, receipt in ends)
    stored = {f"{account}/{n + 1}" for account, count in credits.items() for n in range(count)}
    return sorted(
        [
            *(f"{order} was accepted but never finished" for order in started - orders.keys()),
            *(f"{order} has {count} receipts" for order, count in orders.items() if count > 1),
            *(f"credit {each} has {count} orders" for each, count in receipts.items() if count > 1),
            *(f"credit {receipt} was lost" for receipt in receipts.keys() - stored),
            *(f"credit {receipt} has no order" for receipt in stored - receipts.keys()),
            *(
                f"{order} returned {receipt}, which isn't in the ledger"
                for order, receipt in accepted.items()
                if receipt is not None and (order, receipt) not in ends
            ),
        ]
    )


async def _read_credits(load: Load, account: str) -> int:
    deadline = time.monotonic() + _REPAIR_SECONDS
    while True:
        try:
            return await load.read_credits(account)
        except (TimeoutError, Unreachable, TerminalError) as error:
            if time.monotonic() >= deadline:
                raise BenchFailed(f"the accounts can't be read: {error!r}") from error
        await asyncio.sleep(1)
