"""``send_many`` with a real engine, in combination with the options of calls and handlers."""

import asyncio
from collections.abc import Iterator
from threading import get_ident
from typing import Any
from unittest.mock import patch
from uuid import UUID

import pytest

from perdure import (
    AesGcmCodec,
    App,
    Embedded,
    Gather,
    Object,
    Pool,
    SendsRefused,
    Service,
    SyncClient,
    TerminalError,
    Unreachable,
    Workflow,
    handler,
    state,
)
from perdure.core.errors import Overloaded
from perdure.core.limits import BULK_SEND_BYTES_MAX, KIB, MIB
from perdure.node.ingress import bulk_sends as served_bulk_sends
from perdure.node.ingress import routes
from perdure.node.partition.gateway import LocalGateway
from perdure.sdk.client import bulk_sends
from perdure.sdk.client.async_client import Client
from perdure.sdk.serialization.error_codec import from_failure, to_failure

mail = Service("BulkMail", elsewhere=True)


@mail.handler
async def measure(text: str, extra: int = 0) -> int:
    return len(text) + extra


@mail.handler
async def add_up(numbers: list[int], factor: int = 1) -> int:
    return sum(numbers) * factor


@mail.handler
async def repeat(text: str, times: int) -> str:
    return text * times


@mail.handler(unique="{input:/user}", labels={"user": "{input:/user}"})
async def remind(job: dict[str, str]) -> str:
    await asyncio.sleep(3600)
    return job["user"]


# A concurrency limit wouldn't keep the queue full, because a handler that waits releases its slot.
@mail.handler(pools=Pool("bulk-mail", rate="1/1h", queue=1))
async def occupy(number: int) -> None: ...


@mail.handler(gather=Gather(count=3, within="1h"))
async def total(numbers: list[int]) -> int:
    return sum(numbers)


@mail.handler(private=True)
async def hidden(number: int) -> None: ...


class BulkLog(Object, elsewhere=True):
    lines = state(list[int], factory=list)

    @handler
    async def add(self, line: int) -> list[int]:
        self.lines = [*self.lines, line]
        return self.lines


class BulkFlow(Workflow, elsewhere=True):
    @handler
    async def run(self, number: int) -> None: ...


@pytest.fixture(scope="module")
def client() -> Iterator[SyncClient]:
    with Embedded(None, App(mail, BulkLog, codec=AesGcmCodec({"1": bytes(range(32))}))) as client:
        yield client


@pytest.fixture
def paths() -> Iterator[list[str]]:
    """The last segment of each request's path. A request has at most three inputs."""
    found, fetch = list[str](), Client.fetch

    def record(self: Client, method: str, path: str, *args: Any, **options: Any) -> Any:
        found.append(path.partition("?")[0].rpartition("/")[2])
        return fetch(self, method, path, *args, **options)

    with patch.object(Client, "fetch", record), patch.object(bulk_sends, "BULK_SEND_INPUTS_MAX", 3):
        yield found


def test_inputs_are_split_and_keep_their_order(client: SyncClient, paths: list[str]) -> None:
    handles = client.send_many(BulkLog("a").add, iter(range(7)))
    assert paths == ["send-many", "send-many", "send"]
    assert [each.result() for each in handles] == [[*range(n + 1)] for n in range(7)]
    assert client.send_many(measure, []) == []


def test_a_large_input_is_sent_alone(client: SyncClient, paths: list[str]) -> None:
    sizes = [1, 2, BULK_SEND_BYTES_MAX, 3, 4]
    handles = client.send_many(measure, ["x" * size for size in sizes])
    assert paths == ["send-many", "send", "send-many"]
    assert [each.result() for each in handles] == sizes


@pytest.mark.slow
@pytest.mark.parametrize("prefix", [None, '"ü' * 100], ids=["generated keys", "escaped keys"])
def test_encoded_requests_fill_up_to_a_mebibyte(client: SyncClient, prefix: str | None) -> None:
    with patch.object(Client, "fetch", autospec=True, side_effect=Client.fetch) as fetch:
        call = client.using(idempotency_key=prefix, delay=3600)
        call.send_many(measure, ["x" * 2 * KIB] * 500, key=prefix and "position")
    first, second = (len(call.args[3]) for call in fetch.call_args_list)
    assert second < MIB - 4 * KIB < first <= MIB


def test_ids_are_independent_of_how_inputs_are_split(client: SyncClient) -> None:
    keyed, inputs = client.using(idempotency_key=" split"), ["a"] * 7
    together = keyed.send_many(measure, inputs, key="position")
    with patch.object(bulk_sends, "BULK_SEND_INPUTS_MAX", 3):
        assert keyed.send_many(measure, inputs, key="position") == together


def test_low_size_limit_is_not_blamed_on_the_release(client: SyncClient, caplog) -> None:
    with patch.object(served_bulk_sends, "BULK_SEND_BYTES_MAX", 10):
        handles = client.send_many(measure, ["a", "bb"])
    assert [each.result() for each in handles] == [1, 2]
    assert "size limit" in caplog.text
    assert "rejected it" not in caplog.text
    assert "proxy" not in caplog.text


def test_tuple_can_be_a_single_argument(client: SyncClient) -> None:
    handles = client.send_many(add_up, [(1, 2), (3, 4)])
    assert [each.result() for each in handles] == [3, 7]


def test_several_arguments_are_tuples(client: SyncClient) -> None:
    handles = client.send_many(repeat, [("a", 2), ("b", 3)])
    assert [each.result() for each in handles] == ["aa", "bbb"]


@pytest.mark.parametrize(
    ("target", "inputs"),
    [
        (repeat, ["a"]),
        (measure, ["a", ("b", 1)]),
        (occupy, [(1,)]),
        (remind, [({},)]),
        (measure, "tea"),
        (measure, {"a": 1}),
        (BulkFlow("a").run, [1, 2]),
    ],
)
def test_unsuitable_arguments(client: SyncClient, paths, target: Any, inputs: Any) -> None:
    with pytest.raises(TypeError):
        client.send_many(target, inputs)
    assert paths == []


def test_a_key_makes_an_interrupted_batch_safe_to_repeat(client: SyncClient, paths) -> None:
    keyed, add = client.using(idempotency_key="import"), BulkLog("b").add
    with pytest.raises(TypeError, match="accepted at least 3"):
        keyed.send_many(add, [0, 1, 2, 3, object()], key="position")
    handles = keyed.send_many(add, range(5), key="position")
    assert handles[-1].result() == [0, 1, 2, 3, 4]
    assert client.lookup(add, idempotency_key="import/3").id == handles[3].id


def test_own_keys_make_an_edited_list_safe_to_repeat(client: SyncClient, paths) -> None:
    keyed, add = client.using(idempotency_key="edited"), BulkLog("keys").add
    keyed.send_many(add, [5, 0, 7], key=lambda line: line)
    handles = keyed.send_many(add, iter([8, 7, 0, 5, 8, 9]), key=lambda line: line)
    assert handles[-1].result() == [5, 0, 7, 8, 9]
    assert client.lookup(add, idempotency_key="edited/0").id == handles[2].id


@pytest.mark.parametrize("key", ["Müller/ß x", " padded ", UUID(int=7), -1])
def test_own_key_is_the_same_in_bulk_and_alone(client: SyncClient, key: Any) -> None:
    together = client.send_many(measure, ["a", "bb"], key=lambda text: key)
    (alone,) = client.send_many(measure, ["ccc"], key=lambda text: key)
    single = client.using(idempotency_key=str(key)).send(measure, "dddd")
    assert {each.id for each in together} == {alone.id} == {single.id}


@pytest.mark.parametrize("key", [None, True, 1.5, object(), "", " ", "ada\n"])
def test_unsuitable_keys(client: SyncClient, paths, key: Any) -> None:
    with pytest.raises(ValueError if isinstance(key, str) else TypeError, match="index 1"):
        client.send_many(measure, ["a", "b"], key={"a": "a", "b": key}.get)
    assert paths == []


def test_keys_are_computed_in_the_callers_thread(client: SyncClient) -> None:
    threads = []
    client.send_many(measure, ["a"], key=lambda _: threads.append(get_ident()) or "thread")
    assert threads == [get_ident()]


@pytest.mark.parametrize(
    ("prefix", "key", "message"),
    [
        ("launch", None, "requires key="),
        (None, "position", "requires an idempotency key"),
        ("launch", "id", "must be a function"),
    ],
)
def test_key_must_suit_the_idempotency_key(client: SyncClient, paths, prefix, key, message) -> None:
    for inputs in (["a", "b"], []):
        with pytest.raises(TypeError, match=message):
            client.using(idempotency_key=prefix).send_many(measure, inputs, key=key)
    assert paths == []


def test_server_without_bulk_sends_gets_single_sends(client: SyncClient, paths, caplog) -> None:
    keyed = client.using(idempotency_key="old", scope="acme")
    with patch.object(routes, "SEND_MANY", "unknown"):
        before = keyed.send_many(measure, ["a", "bb"], key="position")
    assert len(paths) == 3
    assert caplog.text.count("one by one") == caplog.text.count("rejected it") == 1
    assert keyed.send_many(measure, ["a", "bb"], key="position") == before
    assert [each.result() for each in before] == [1, 2]


def test_labels_and_unique_keys_come_from_each_encrypted_input(client: SyncClient) -> None:
    jobs = [{"user": "ada"}, {"user": "bob"}, {}, {"user": "ada"}]
    with pytest.raises(SendsRefused, match=r"1 of 4 inputs.*index 2") as caught:
        client.using(labels={"run": "7"}).send_many(remind, jobs)
    ada, bob, missing, again = caught.value.ids
    assert (ada, missing, [*caught.value.errors]) == (again, None, [2])
    assert {each.id: each.labels for each in client.list(handler=remind)} == {
        ada: {"user": "ada", "run": "7"},
        bob: {"user": "bob", "run": "7"},
    }


def test_a_full_queue_refuses_the_remaining_inputs(client: SyncClient, paths) -> None:
    with pytest.raises(SendsRefused) as caught:
        client.send_many(occupy, range(5))
    refusal = caught.value
    assert [each.code for each in refusal.errors.values()] == [refusal.code] * 3 == [429] * 3
    assert len({*refusal.ids} - {None}) == 2
    assert from_failure(to_failure(refusal)).code == 429  # a step may raise it


def test_a_batching_handler_joins_the_inputs(client: SyncClient) -> None:
    handles = client.send_many(total, [[1], [2], [4]])
    assert [each.result() for each in handles] == [7] * 3


def test_private_and_unknown_handlers(client: SyncClient, paths: list[str]) -> None:
    with pytest.raises(SendsRefused, match="private"):
        client.send_many(hidden, [1, 2])
    unknown = Service("BulkUnknown", elsewhere=True).handler(measure.function)
    with pytest.raises(TerminalError) as caught:
        client.send_many(unknown, ["a"] * 100)
    assert (type(caught.value), caught.value.code, len(paths)) == (TerminalError, 404, 2)


@pytest.mark.slow
@pytest.mark.parametrize("recovers", [True, False])
def test_only_unavailable_inputs_are_retried(client: SyncClient, recovers: bool) -> None:
    propose, attempts = LocalGateway.propose, list[Any]()

    def overload(gateway: LocalGateway, command: Any, *args: Any, **options: Any) -> None:
        attempts.append(command.id)
        if len(attempts) == 2 or (len(attempts) > 2 and not recovers):
            raise Overloaded("the log is full")
        propose(gateway, command, *args, **options)

    add = BulkLog(f"c-{recovers}").add
    with patch.object(LocalGateway, "propose", overload):
        if not recovers:
            with pytest.raises(Unreachable, match=r"(?s)log is full.*at least 1 of"):
                client.send_many(add, range(3))
            return
        handles = client.send_many(add, range(3))
    assert len(attempts) == 4
    assert attempts[1] == attempts[2]
    assert handles[-1].result() == [0, 1, 2]


def test_the_client_of_the_fixture(durable) -> None:
    durable.serve(mail)
    handles = durable.client.using(delay=86_400).send_many(measure, ["a", "bb"])
    assert [each.result() for each in handles] == [1, 2]
