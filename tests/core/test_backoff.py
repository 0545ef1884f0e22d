"""Tests of exponential backoff."""

from perdure.core.retry import Backoff


def test_delay_doubles_up_to_the_maximum_and_starts_over_after_a_reset():
    backoff = Backoff(10, 50)
    assert [backoff.next_delay_ms() for _ in range(5)] == [10, 20, 40, 50, 50]
    backoff.reset()
    assert backoff.delay_ms == 10
    assert [backoff.next_delay_ms() for _ in range(2)] == [10, 20]
