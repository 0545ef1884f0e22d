"""Tests for outbox.py."""

from outbox import confirm

from perdure.testing import Durable


def test_order_is_confirmed(durable: Durable) -> None:
    run = durable.run(confirm, "ada", 17)
    assert run.result == "ada: your order 17 is on its way"
    assert run.journal == ["step send"]
