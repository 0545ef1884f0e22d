"""Services that accept only requests which one server has signed."""

from dataclasses import replace
from pathlib import Path

import pytest
from tests.compatibility.conformance.server import Server
from tests.compatibility.conformance.services import (
    SDK_VARIANTS,
    SdkVariant,
    Services,
    prepare,
    variant_params,
)
from tests.compatibility.conformance.services_client import ServicesClient, unique_name

from perdure.node.invoker.clients.request_identity import create_signing_key


@pytest.mark.long
@pytest.mark.parametrize("variant", variant_params(*SDK_VARIANTS))
def test_services_accept_signed_requests_only(
    server: Server, variant: SdkVariant, tmp_path: Path
) -> None:
    prepare(variant.language)
    key, private_form = create_signing_key()
    key_file = tmp_path / "key.pem"
    key_file.write_bytes(private_form)
    signing_server = Server(tmp_path / "server", identity_key=key_file)
    label = unique_name("Signed").replace("-", "")
    services = Services(replace(variant, label=label), tmp_path, identity_key=key.public_form)
    services.start()
    try:
        refused = server.admin.register(services.uri, use_http_11=not variant.is_bidirectional)
        assert refused.status == 500
        assert "401" in refused.json()["message"]

        signing_server.start()
        services.register(signing_server)
        client = ServicesClient(signing_server, services.variant, services.ledger)
        assert client.call_json("Calls/call_service", "you") == "hello you"
    finally:
        services.process.kill()
        signing_server.kill()
