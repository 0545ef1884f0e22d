"""Long keys, large states and long inboxes."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.compatibility.conformance import protocol
from tests.compatibility.conformance.conftest import endpoint_deployer
from tests.compatibility.conformance.http_client import CallOptions
from tests.compatibility.conformance.scripted_endpoint import Attempt, frame, manifest, service
from tests.compatibility.conformance.server import Server
from tests.compatibility.conformance.services_client import ServicesClient, unique_name
from tests.support.polling import wait_for

from perdure.proto import service_pb2 as pb

# 384 bytes in UTF-8, with control characters and NUL.
LATIN_1_CHARACTERS = "".join(map(chr, range(256)))
STATE_ENTRIES = 10_000
SENDERS, SENDS_EACH = 10, 10_000
INBOX_LENGTH = SENDERS * SENDS_EACH
# Slow machines need minutes to send all messages.
_LOCK_TIMEOUT_S = 600.0


def test_keys_of_1024_bytes_with_same_prefix(client: ServicesClient) -> None:
    prefix = (2 * LATIN_1_CHARACTERS + unique_name("long")).ljust(767, "x")
    keys = [prefix + "a", prefix + "b"]
    assert [len(key.encode()) for key in keys] == [1024, 1024]

    for amount, key in enumerate(keys, start=1):
        assert client.call_json("Store/add", amount, key) == amount
    assert [client.call_json("Store/total", key=key) for key in keys] == [1, 2]


@pytest.mark.slow
@pytest.mark.parametrize("store", ["Store", "LazyStore"])
def test_ten_thousand_state_entries_of_one_key(client: ServicesClient, store: str) -> None:
    key = unique_name("large")
    entries = {f"entry-{number}": number for number in range(STATE_ENTRIES)}
    client.call_json(f"{store}/write", entries, key)

    names = client.call_json(f"{store}/names", key=key)
    assert len(set(names)) == STATE_ENTRIES
    last = STATE_ENTRIES - 1
    assert client.call_json(f"{store}/read", f"entry-{last}", key) == last
    client.call_json(f"{store}/clear_all", key=key)
    assert client.call_json(f"{store}/names", key=key) == []


@pytest.fixture
def separate_server(tmp_path: Path) -> Iterator[Server]:
    """A server for this test only, which may kill it."""
    server = Server(tmp_path / "server")
    server.start()
    yield server
    server.kill()


async def hold_lock(attempt: Attempt) -> None:
    """Keeps the key locked until the server resets the stream."""
    await protocol.accept(attempt)
    await attempt.receive(timeout_s=_LOCK_TIMEOUT_S)


async def take(attempt: Attempt) -> None:
    """Ends the invocation with a result. The server may be killed before it ends the stream."""
    await protocol.accept(attempt)
    attempt.send(protocol.OUTPUT, protocol.output(b'"taken"'))
    attempt.send(protocol.END)
    while await attempt.receive() is not None:
        pass


async def send_many(attempt: Attempt) -> None:
    """Sends ``SENDS_EACH`` messages to the locked key in one attempt."""
    await protocol.accept(attempt)
    object_name = attempt.path.split("/")[-2].replace("Sender", "Locked")
    for number in range(SENDS_EACH):
        message = pb.OneWayCallCommandMessage(
            service_name=object_name,
            handler_name="take",
            key="locked",
            invocation_id_notification_idx=number + 1,
        )
        # Added to the buffer directly, so that all are sent together.
        attempt.send_buffer += frame(protocol.ONE_WAY_CALL, message.SerializeToString())
    await protocol.finish(attempt, b'"sent"')


@pytest.mark.differs("message-bursts", sometimes=True)
@pytest.mark.slow
@pytest.mark.long
def test_hundred_thousand_calls_to_one_key(separate_server: Server) -> None:
    server = separate_server
    object_name = unique_name("Locked").replace("-", "")
    sender_name = object_name.replace("Locked", "Sender")
    discovery = manifest(
        [
            service(object_name, "hold", "take", ty="VIRTUAL_OBJECT"),
            service(sender_name, "send"),
        ]
    )
    scripts = {
        f"{object_name}/hold": hold_lock,
        f"{object_name}/take": take,
        f"{sender_name}/send": send_many,
    }

    def call_other_key() -> object:
        return server.ingress.call(object_name, "take", "x", CallOptions(key="other")).json()

    with endpoint_deployer(server) as deploy:
        endpoint = deploy(discovery, scripts)
        holder = server.ingress.send(object_name, "hold", "x", CallOptions(key="locked"))
        endpoint.wait_for_attempt(f"/invoke/{object_name}/hold")
        for _ in range(SENDERS):
            assert server.ingress.call(sender_name, "send", "x").json() == "sent"
        description = "all calls are in the inbox"
        wait_for(lambda: _inbox_length(server, object_name) == INBOX_LENGTH, what=description)

        # Other keys are not blocked, and the inbox survives a crash.
        assert call_other_key() == "taken"
        server.kill()
        server.start()
        assert _inbox_length(server, object_name) == INBOX_LENGTH
        assert call_other_key() == "taken"

        assert server.admin.kill(holder.invocation_id).status in (200, 202)
        wait_for(
            lambda: _inbox_length(server, object_name) < INBOX_LENGTH,
            what="the inbox becomes shorter",
        )


def _inbox_length(server: Server, object_name: str) -> int:
    rows = server.admin.query(
        "select count(*) as length from sys_inbox "
        f"where service_name = '{object_name}' and service_key = 'locked'"
    )
    return int(rows[0]["length"])
