"""Compares the ledger with what clients were told, and with the cluster's final state."""

from collections import Counter
from collections.abc import Mapping

from tests.system.process.ledger import Line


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
    receipts = Counter(receipt for _, receipt in ends)
    stored = {f"{account}/{n + 1}" for account, count in credits.items() for n in range(count)}
    return sorted(
        [
            *(f"{order} was accepted but never finished" for order in accepted.keys() - orders),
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
