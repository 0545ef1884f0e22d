"""Tests for newsletter.py."""

from newsletter import send, store, subscribe

from perdure.testing import Durable


def test_mail_is_sent_with_others(durable: Durable) -> None:
    durable.stub(send, 3)
    assert durable.run(subscribe, "ada@example.org").result == "one of 3 mails"


def test_batch_is_one_request(durable: Durable) -> None:
    durable.stub(store, None)
    run = durable.run(send, ["ada@example.org", "bob@example.org"])
    assert run.result == 2
    assert run.journal == ["step store"]
