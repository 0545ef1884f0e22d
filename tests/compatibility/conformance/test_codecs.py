"""Services with a codec, such as an encryption, for all that the SDK stores."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
from tests.compatibility.conformance.http_client import CallOptions
from tests.compatibility.conformance.server import Server
from tests.compatibility.conformance.services import PYTHON_AND_TYPESCRIPT, SdkVariant, Services
from tests.compatibility.conformance.services_client import ServicesClient, unique_name

JSON = {"content-type": "application/json"}


def invert(content: bytes) -> bytes:
    return bytes(byte ^ 0xFF for byte in content)


@pytest.mark.slow
@PYTHON_AND_TYPESCRIPT
def test_server_stores_encoded_values(server: Server, variant: SdkVariant, tmp_path: Path) -> None:
    services = Services(replace(variant, label="Codec"), tmp_path, has_codec=True)
    services.start()
    try:
        services.register(server)
        client = ServicesClient(server, services.variant, services.ledger)
        key = unique_name("codec")

        def call(target: str, argument: object) -> object:
            service, handler = target.split("/")
            options = CallOptions(key=key if service == "Store" else None, headers=JSON)
            body = invert(json.dumps(argument).encode())
            response = server.ingress.call(client.service_name(service), handler, body, options)
            assert response.status == 200, response.body
            return json.loads(invert(response.body))

        assert call("Calls/call_service", "you") == "hello you"
        assert call("Steps/once", {"key": key, "value": "step"}) == "step"
        assert [call("Store/add", 2), call("Store/add", 3)] == [2, 5]
        (row,) = server.admin.query(f"select value from state where service_key = '{key}'")
        assert invert(bytes.fromhex(row["value"])) == b"5"
    finally:
        services.process.kill()
