"""Ingress clients of the official SDKs."""

import asyncio
import json
from datetime import timedelta

import pytest
import restate
from restate.client_types import HttpError
from tests.compatibility.conformance.services import use_ingress_client
from tests.compatibility.conformance.services_client import ServicesClient, unique_name


@pytest.mark.differs("delay-in-milliseconds")
def test_python_client(client: ServicesClient) -> None:
    # The first call compiles the core of the Go SDK. This client waits for 5 s only.
    client.call_json("Basics/greet", "you")
    asyncio.run(_use_python_client(client, unique_name("client")))


async def _use_python_client(client: ServicesClient, key: str) -> None:
    store, basics = client.service_name("Store"), client.service_name("Basics")
    async with restate.create_client(client.ingress.url) as sdk_client:
        json_header = {"content-type": "application/json"}
        greeting = await sdk_client.generic_call(basics, "greet", b'"you"', headers=json_header)
        assert json.loads(greeting) == "hello you"

        total = await sdk_client.generic_call(store, "add", b"2", key=key, headers=json_header)
        assert json.loads(total) == 2

        # The SDK sends the delay as a number without a unit, in milliseconds.
        sent = await sdk_client.generic_send(
            store, "add", b"3", key=key, send_delay=timedelta(milliseconds=50), headers=json_header
        )
        assert client.wait_for_result(sent.invocation_id) == 5

        failure = json.dumps({"code": 418, "message": "teapot"}).encode()
        with pytest.raises(HttpError) as raised:
            await sdk_client.generic_call(
                client.service_name("Failing"), "terminal_error", failure, headers=json_header
            )
        assert raised.value.status_code == 418


@pytest.mark.slow
def test_ingress_client(client: ServicesClient) -> None:
    assert use_ingress_client(client.variant, client.ingress.url, unique_name("client")) == {
        "greeting": "hello you",
        "total": 2,
        "firstSend": "Accepted",
        "repeatedSend": "PreviouslyAccepted",
        "totalAfterSend": 5,
        "submitted": "Accepted",
        "isReadyBeforeEnd": False,
        "attachedResult": "order yes",
        "outputAfterEnd": "order yes",
        "errorStatus": 418,
    }
