"""Virtual objects: eager and lazy state, keys, and exclusive handlers that run in order."""

from concurrent.futures import ThreadPoolExecutor
from itertools import groupby

import pytest
from tests.compatibility.conformance.services_client import ServicesClient, unique_name
from tests.support.polling import wait_for

STORES = pytest.mark.parametrize("store", ["Store", "LazyStore"])


@STORES
def test_state_is_kept_per_key(client: ServicesClient, store: str) -> None:
    key = unique_name("counter")

    assert client.call_json(f"{store}/total", key=key) == 0
    assert [client.call_json(f"{store}/add", n, key) for n in (1, 2, 3)] == [1, 3, 6]
    assert client.call_json(f"{store}/total", key=key) == 6
    assert client.call_json(f"{store}/total", key=unique_name("other")) == 0


@STORES
def test_writing_listing_and_clearing_state(client: ServicesClient, store: str) -> None:
    key = unique_name("entries")
    entries = {"b": [1, {"x": None}], "a": "text", "ü": 3.5, "empty": ""}
    client.call_json(f"{store}/write", entries, key)

    assert sorted(state_names(client, store, key)) == sorted(entries)
    for name, value in entries.items():
        assert client.call_json(f"{store}/read", name, key) == value

    client.call_json(f"{store}/clear", "b", key)
    assert client.call_json(f"{store}/read", "b", key) is None
    assert sorted(state_names(client, store, key)) == ["a", "empty", "ü"]

    client.call_json(f"{store}/clear_all", key=key)
    assert state_names(client, store, key) == []


def state_names(client: ServicesClient, store: str, key: str) -> list[str]:
    return client.call_json(f"{store}/names", key=key)


@STORES
def test_handler_reads_its_own_writes(client: ServicesClient, store: str) -> None:
    key = unique_name("operations")
    results = client.call_json(f"{store}/all_operations", key, key)

    assert results == [None, [], 1, ["a", "b"], None, "two", None, []]
    assert client.ledger.count(key) == 2
    assert client.call_json(f"{store}/read", "c", key) == [3]
    assert state_names(client, store, key) == ["c"]


@STORES
def test_empty_value_differs_from_missing_value(client: ServicesClient, store: str) -> None:
    key = unique_name("empty")

    assert client.call_json(f"{store}/read_length", "empty", key) == -1
    client.call_json(f"{store}/write_empty", key=key)
    assert client.call_json(f"{store}/read_length", "empty", key) == 0


@STORES
def test_writes_before_terminal_error_are_kept(client: ServicesClient, store: str) -> None:
    key = unique_name("failed")

    assert client.call(f"{store}/write_then_fail", 7, key).status == 418
    assert client.call_json(f"{store}/total", key=key) == 7


@pytest.mark.parametrize("key", ["a/b", "a b+c", "ключ", "%41", "", "x" * 400])
def test_keys_with_special_characters(client: ServicesClient, key: str) -> None:
    before = client.call_json("Store/total", key=key)
    assert isinstance(before, int)

    assert client.call_json("Store/add", 5, key) == before + 5
    assert client.call_json("Store/total", key=key) == before + 5


@pytest.mark.slow
def test_concurrent_calls_to_one_key_run_one_at_a_time(client: ServicesClient) -> None:
    key, count = unique_name("concurrent"), 50
    labels = [f"{index:03d}" for index in range(count)]
    with ThreadPoolExecutor(count) as pool:
        calls = [pool.submit(client.call_json, "Queue/process", label, key) for label in labels]
        positions = [call.result() for call in calls]

    assert sorted(positions, key=str) == sorted(range(1, count + 1), key=str)
    order = processing_order(client, key)
    assert sorted(order) == labels
    # Each call returns its position, which must match the order in the ledger.
    assert [positions[int(label)] for label in order] == list(range(1, count + 1))


def test_sends_from_one_handler_are_processed_in_order(client: ServicesClient) -> None:
    key, count = unique_name("sent"), 20
    client.call_json("Calls/send_in_order", {"key": key, "count": count})

    wait_for(
        lambda: client.call_json("Queue/processed", key=key) == count,
        what="all sends are processed",
    )
    assert client.call_json("Queue/process", "last", key) == count + 1
    assert processing_order(client, key) == [f"{index:03d}" for index in range(count)] + ["last"]


def processing_order(client: ServicesClient, key: str) -> list[str]:
    """Returns the labels in the order in which they were processed.

    In request-response mode an invocation has several attempts, so its start is logged several
    times. Entries of different invocations must not overlap, and each invocation ends once.
    """
    events = [entry.split() for entry in client.ledger.entries(f"queue {key}")]
    ended = [label for event, label in events if event == "end"]
    assert [label for label, _ in groupby(label for _, label in events)] == ended
    return ended


def test_locked_key_blocks_exclusive_handlers_only(
    client: ServicesClient,
) -> None:
    key, ledger_key = unique_name("locked"), unique_name("holder")
    holder = client.send("Queue/hold", ledger_key, key)
    awakeable = client.wait_for_entry(ledger_key)
    inboxed = client.send("Queue/process", "inboxed", key)

    assert client.call_json("Queue/processed", key=key) == 0
    assert client.ingress.output(inboxed).status == 470
    client.ingress.resolve(awakeable, "done")

    assert client.wait_for_result(holder) == "done"
    assert client.wait_for_result(inboxed) == 1


@pytest.mark.slow
def test_thousand_keys_in_parallel(client: ServicesClient) -> None:
    prefix, count = unique_name("many"), 1_000

    def add(key: str) -> str:
        return client.send("Store/add", 1, key)

    with ThreadPoolExecutor(32) as pool:
        keys = [f"{prefix}-{index}" for index in range(count)]
        ids = list(pool.map(add, keys))
        results = list(pool.map(client.wait_for_result, ids))

    assert results == [1] * count
    assert len(set(ids)) == count
