"""``is_new`` after a retry, when a send may have met its own invocation."""

import msgspec
import pytest
from tests.sdk.client.scripted_client import LOST, REFUSED, count, shop
from tests.sdk.client.scripted_client import scripted as scripted

from perdure.web.buffered_response import WholeResponse


@shop.handler
async def store(text: str) -> None: ...


def respond(content):
    return 0, WholeResponse(202, [], msgspec.json.encode(content))


@pytest.mark.parametrize(
    ("failure", "status", "is_new"),
    [
        (LOST, "PreviouslyAccepted", None),
        (LOST, "Accepted", True),
        (REFUSED, "PreviouslyAccepted", False),
    ],
)
def test_duplicate_is_unknown_if_an_earlier_attempt_may_have_arrived(
    scripted, failure, status, is_new
):
    reply = {"invocationId": "inv_1", "status": status}
    client = scripted((0, failure), respond(reply)).sync
    assert client.using(idempotency_key="a").send(count).is_new is is_new
    client = scripted((0, failure), respond([reply, reply])).sync
    assert [each.is_new for each in client.send_many(store, ["a", "b"], key=str)] == [is_new] * 2


def test_send_without_a_key_is_never_reported_as_discarded(scripted):
    """Only a proxy or a node can have repeated a request whose key the client generated."""
    client = scripted(respond({"invocationId": "inv_1", "status": "PreviouslyAccepted"})).sync
    assert client.send(count).is_new is None
