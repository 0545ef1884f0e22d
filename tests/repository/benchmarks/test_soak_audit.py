"""The cluster soak's audit finds lost and repeated effects."""

import pytest
from bench.soak.audit import audit_orders
from tests.system.process.ledger import Line


@pytest.mark.parametrize(
    ("ends", "credits", "violations"),
    [
        ("tea=a/1 pot=a/2", 2, []),
        ("tea=a/1 tea=a/1 pot=a/2", 2, []),
        ("tea=a/1 pot=a/2 unacknowledged=a/3", 3, []),
        ("tea=a/1", 1, ["pot was accepted but never finished"]),
        ("tea=a/1 pot=a/2", 1, ["credit a/2 was lost"]),
        ("tea=a/1 pot=a/1", 1, ["credit a/1 has 2 orders"]),
        ("tea=a/1 pot=a/3", 3, ["credit a/2 has no order"]),
        ("tea=a/1 pot=a/2 pot=a/3", 3, ["pot has 2 receipts"]),
        ("tea=a/2 pot=a/1", 2, ["tea returned a/1, which isn't in the ledger"]),
    ],
)
def test_each_accepted_order_must_be_credited_exactly_once(ends, credits, violations):
    pairs = (end.split("=") for end in ends.split())
    lines = [Line("end", order, 2, receipt, "inv_1") for order, receipt in pairs]
    assert audit_orders(lines, {"tea": "a/1", "pot": None}, {"a": credits}) == violations


def test_order_that_has_started_must_finish_even_if_its_client_failed():
    lines = [Line("ran", "tea", 0, "nonce", "inv_1")]
    assert audit_orders(lines, {}, {"a": 0}) == ["tea was accepted but never finished"]
