"""Tests for nightly.py."""

import pytest
from nightly import close_day, send_mail, shop

from perdure.testing import Durable


@pytest.mark.slow
def test_runs_every_night_and_every_quarter_of_an_hour(durable: Durable) -> None:
    mails = list[str]()
    durable.stub(send_mail, mails.append)
    durable.serve(shop)  # the other examples have schedules too
    durable.run_schedules()
    durable.start(close_day)  # it can also be called directly
    durable.advance(days=3)
    counted = mails.count("counted the warehouse")
    assert 3 * 24 * 4 - 1 <= counted <= 3 * 24 * 4
    assert len(mails) - counted == 1 + 3
