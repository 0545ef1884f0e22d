"""Tests for shop.py. The ``durable`` fixture comes from perdure's pytest plugin."""

from shop import buy, charge

from perdure.testing import Durable


def test_purchase(durable: Durable) -> None:
    charges = durable.stub(charge, "payment 7", fails=[TimeoutError()])
    run = durable.run(buy, "tea", "4242")
    assert run.result == "payment 7, 9 left"
    assert len(charges.calls) == 2
    assert run.journal == ["call Stock/tea/reserve", "step charge", "sleep 10s"]
