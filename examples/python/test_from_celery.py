"""Tests for from_celery.py."""

from from_celery import bill, is_paid, mail, make_invoice

from perdure.testing import Durable


def test_failing_mail_makes_no_second_invoice(durable: Durable) -> None:
    invoices = durable.stub(make_invoice, "7")
    mails = durable.stub(mail, fails=[OSError("no connection")])
    assert durable.run(bill, "ada", 990).result is False
    assert len(invoices.calls) == 1
    assert [text for _, text in mails.calls] == ["Invoice 7", "Invoice 7", "Reminder: invoice 7"]


def test_paid_invoice_needs_no_reminder(durable: Durable) -> None:
    mails = durable.stub(mail)
    durable.stub(is_paid, True)
    assert durable.run(bill, "ada", 990).result is True
    assert len(mails.calls) == 1
