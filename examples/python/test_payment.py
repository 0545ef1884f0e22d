"""Tests for payment.py."""

import pytest
from payment import fetch_status, open_payment, pay, remind, webhook

from perdure import TerminalError
from perdure.testing import Durable


def test_webhook_ends_the_payment(durable: Durable) -> None:
    opened, reminders = durable.stub(open_payment), durable.stub(remind)
    run = durable.start(pay, "order-1", 990)
    durable.advance(days=4)
    assert len(reminders.calls) == 1

    reference = opened.calls[0][2]
    durable.stub(fetch_status, "open")
    durable.start(webhook, reference)
    assert not run.has_ended
    durable.stub(fetch_status, "paid")
    durable.start(webhook, reference)
    durable.start(webhook, reference)
    assert run.result == "order-1: paid"


def test_customer_who_never_pays(durable: Durable) -> None:
    reminders = durable.stub(remind)
    with pytest.raises(TerminalError, match="order-1 was not paid"):
        _ = durable.run(pay, "order-1", 990).result
    assert len(reminders.calls) == 3
