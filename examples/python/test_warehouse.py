"""Tests for warehouse.py."""

from warehouse import Stock, order_more

from perdure.testing import Durable


def test_more_is_ordered_once_when_little_is_left(durable: Durable) -> None:
    orders, tea = durable.stub(order_more), Stock("tea")
    for change in (10, -3, -4, -1):
        durable.start(tea.move, change)
    assert durable.start(tea.look).result == 2
    assert orders.calls == [("tea",)]
