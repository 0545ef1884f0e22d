"""Durable steps (``ctx.run``): results, retries, errors, replay, and code that has changed."""

import pytest
from tests.compatibility.conformance.services_client import ServicesClient, unique_name


def test_step_runs_once(client: ServicesClient) -> None:
    key = unique_name("once")

    assert client.call_json("Steps/once", {"key": key, "value": "v"}) == "v"
    assert client.ledger.count(key) == 1


def test_failing_step_is_retried(client: ServicesClient) -> None:
    key = unique_name("retried")

    assert client.call_json("Steps/retried", {"key": key, "times": 2}) == 3
    assert client.ledger.count(key) == 3


def test_terminal_error_of_step_is_raised_without_retry(client: ServicesClient) -> None:
    key = unique_name("terminal")
    result = client.call_json("Steps/terminal_error", {"key": key, "code": 403, "message": "no"})

    assert result == {"code": 403, "message": "no"}
    assert client.ledger.count(key) == 1


@pytest.mark.parametrize("attempts", [1, 3])
def test_step_fails_after_last_retry(client: ServicesClient, attempts: int) -> None:
    key = unique_name("exhausted")
    result = client.call_json("Steps/exhausted_retries", {"key": key, "max_attempts": attempts})

    assert result == {"code": 500, "attempts": attempts}
    assert client.ledger.count(key) == attempts


def test_parallel_steps_run_once(client: ServicesClient) -> None:
    key = unique_name("parallel")
    result = client.call_json("Steps/parallel", {"key": key, "count": 20})

    assert result == [index * index for index in range(20)]
    assert sorted(client.ledger.entries(key), key=int) == [str(index) for index in range(20)]


@pytest.mark.slow
def test_replay_of_journal_with_thousand_entries(client: ServicesClient) -> None:
    """500 steps of 20 KB are 1,000 entries and 10 MB. The last attempt replays all of them.

    In request-response mode each step needs a new attempt, which replays all earlier steps. So
    there are fewer steps, and they are smaller.
    """
    key = unique_name("steps")
    count, size = (500, 20_000) if client.variant.is_bidirectional else (200, 2_000)
    result = client.call_json("Steps/many", {"key": key, "count": count, "size": size})

    assert result == count * size
    assert client.ledger.count(f"{key} attempt") == 2
    assert client.ledger.entries(f"{key} step") == [str(index) for index in range(count)]


def test_changed_code_is_retried_until_it_matches_journal(client: ServicesClient) -> None:
    """Only the second of three attempts runs other commands than the journal has."""
    key = unique_name("changed")

    assert client.call_json("Steps/changed_code", key) == "attempt 1"
    assert client.ledger.count(key) == 3


def test_uuid_random_number_and_time_are_deterministic(client: ServicesClient) -> None:
    key = unique_name("random")
    values = client.call_json("Steps/random_values", key)

    # The first attempt fails, the second suspends in a sleep, and the third completes.
    assert client.ledger.count(key) == 3
    assert set(client.ledger.entries(key)) == {values}


def test_random_number_from_step_is_replayed(client: ServicesClient) -> None:
    key = unique_name("random")
    value = client.call_json("Steps/random_step", key)

    assert [float(text) for text in client.ledger.entries(key)] == [value, value]
    assert client.ledger.count(f"{key} next step") == 1
