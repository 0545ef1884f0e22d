"""Tests for order.py, covering timers, failures, crashes and cancellation.

The ``durable`` fixture comes from perdure's pytest plugin.
"""

import pytest
from order import Order, Refused, SoldOut, Warehouse, charge, place, refund, ship

from perdure import TerminalError
from perdure.testing import Durable

ORDER = Order("tea", 2, "4242", "1 Main Street")


def test_order_is_charged_and_shipped(durable: Durable) -> None:
    charges = durable.stub(charge, fails=[TimeoutError(), ConnectionError()])
    durable.stub(ship, "parcel 1")
    run = durable.run(place, ORDER)
    assert run.result == "parcel 1"
    assert run.journal == ["call Warehouse/tea/reserve", "step charge", "step ship"]
    assert [cents for _, _, cents in charges.calls] == [1980] * 3


def test_nothing_is_charged_if_too_little_is_left(durable: Durable) -> None:
    charges = durable.stub(charge)
    with pytest.raises(SoldOut) as failure:
        _ = durable.run(place, Order("tea", 11, "4242", "1 Main Street")).result
    assert failure.value.left == 10 and not charges.calls


@pytest.mark.parametrize("failing", [charge, ship])
def test_failure_undoes_the_order(durable: Durable, failing: object) -> None:
    refunds = durable.stub(refund)
    durable.stub(failing, fails=[Refused("no")])
    with pytest.raises(Refused):
        _ = durable.run(place, ORDER).result
    assert len(refunds.calls) == 1
    assert durable.run(Warehouse("tea").reserve, "another", 10).result == 0


@pytest.mark.slow
def test_order_survives_any_crash(durable: Durable) -> None:
    durable.stub(ship, "parcel 1")
    for run in durable.crashes(place, ORDER):
        assert run.result == "parcel 1"
        assert durable.run(Warehouse("tea").reserve, "another", 8).result == 0


@pytest.mark.slow
def test_cancelled_order_is_undone_wherever_it_was(durable: Durable) -> None:
    charges, refunds = durable.stub(charge), durable.stub(refund)
    for run in durable.cancels(place, ORDER):
        try:
            assert run.result.startswith("parcel")
        except TerminalError:  # cancelled
            assert len(refunds.calls) >= len(charges.calls)
            assert durable.run(Warehouse("tea").reserve, "another", 10).result == 0
