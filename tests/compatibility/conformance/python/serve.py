"""Serves the suite's Python services: ``python -m tests.compatibility.conformance.python.serve``.

These environment variables configure it, and typescript/serve.ts as well:

- ``PORT``: port of 127.0.0.1
- ``PREFIX``: prefix of all service names, so that one server can have several variants
- ``LEDGER``: path of the ledger
- ``VERSION``: version of the code, which some handlers return
- ``PROTOCOL_MAX``: highest protocol version that discovery reports
- ``IDENTITY_KEY``: public key of a server. If set, only requests that it signed are accepted
- ``CODEC``: "yes" to invert all bytes that the SDK stores
- ``MAX_REQUESTS``: requests until a connection is closed (Python only)

The port accepts HTTP/1.1 and HTTP/2. The SDK streams over HTTP/2 only.
"""

import asyncio
import json
import os
from pathlib import Path
from typing import Any

import restate
from hypercorn.asyncio import serve
from hypercorn.config import Config
from hypercorn.typing import (
    ASGIFramework,
    ASGIReceiveCallable,
    ASGISendCallable,
    ASGISendEvent,
    Scope,
)
from restate.entry_codec import JournalValueCodec
from tests.compatibility.conformance.ledger import Ledger
from tests.compatibility.conformance.python import (
    basics,
    calls,
    context,
    futures,
    steps,
    virtual_objects,
    waiting,
    workflows,
)


class Inverting(JournalValueCodec):
    """Stands for an encryption."""

    def encode(self, buf: bytes) -> bytes:
        return bytes(byte ^ 0xFF for byte in buf)

    async def decode(self, buf: bytes) -> bytes:
        return self.encode(buf)


def services(prefix: str, ledger: Ledger, version: str) -> list[Any]:
    return [
        *basics.services(prefix, ledger),
        *steps.services(prefix, ledger, version),
        *virtual_objects.services(prefix, ledger),
        *waiting.services(prefix, ledger),
        *calls.services(prefix, ledger),
        *context.services(prefix, ledger),
        *futures.services(prefix),
        *workflows.services(prefix),
    ]


def with_protocol_max(app: ASGIFramework, version_max: int) -> ASGIFramework:
    """Replaces the highest protocol version in discovery responses.

    The SDK always reports its own. Errors have no body.
    """

    async def wrapped(scope: Scope, receive: ASGIReceiveCallable, send: ASGISendCallable) -> None:
        async def send_manifest(event: ASGISendEvent) -> None:
            if event["type"] == "http.response.body" and event.get("body"):
                document = json.loads(event["body"])
                document["maxProtocolVersion"] = version_max
                event["body"] = json.dumps(document).encode()
            await send(event)

        is_discovery = scope["type"] == "http" and scope["path"].endswith("/discover")
        await app(scope, receive, send_manifest if is_discovery else send)

    return wrapped


def main() -> None:
    environment = os.environ
    ledger = Ledger(Path(environment["LEDGER"]))
    identity_key = environment["IDENTITY_KEY"]
    app = restate.app(
        services(environment["PREFIX"], ledger, environment["VERSION"]),
        identity_keys=[identity_key] if identity_key else None,
        journal_value_codec=Inverting() if environment["CODEC"] == "yes" else None,
    )
    config = Config()
    config.bind = [f"127.0.0.1:{environment['PORT']}"]
    config.keep_alive_max_requests = int(environment["MAX_REQUESTS"])
    config.h2_max_concurrent_streams = 2_000
    version_max = int(environment["PROTOCOL_MAX"])
    asyncio.run(serve(with_protocol_max(app, version_max), config))


if __name__ == "__main__":
    main()
