"""Serves the suite's services, written with perdure's own SDK.

``python -m tests.compatibility.conformance.perdure.serve``, with the environment of
python/serve.py.
"""

import asyncio
import os
from pathlib import Path
from typing import Any

from tests.compatibility.conformance.ledger import Ledger
from tests.compatibility.conformance.perdure import (
    basics,
    calls,
    context,
    futures,
    steps,
    virtual_objects,
    waiting,
    workflows,
)

from perdure import App
from perdure.sdk.serving import manifest
from perdure.sdk.serving.endpoint import Endpoint


class Inverting:
    """Stands for an encryption."""

    full_coverage = False  # like a codec of Restate's SDK

    def encode(self, content: bytes) -> bytes:
        return bytes(byte ^ 0xFF for byte in content)

    def decode(self, content: bytes) -> bytes:
        return self.encode(content)


def services(prefix: str, ledger: Ledger, version: str) -> list[Any]:
    return [
        *basics.services(prefix, ledger),
        *steps.services(prefix, ledger, version),
        *virtual_objects.services(prefix, ledger),
        *waiting.services(prefix, ledger),
        *calls.services(prefix, ledger),
        *workflows.services(prefix),
        *context.services(prefix, ledger),
        *futures.services(prefix),
    ]


async def main() -> None:
    environment = os.environ
    manifest.PROTOCOL_MAX = int(environment["PROTOCOL_MAX"])
    ledger = Ledger(Path(environment["LEDGER"]))
    identity_key = environment["IDENTITY_KEY"]
    app = App(
        *services(environment["PREFIX"], ledger, environment["VERSION"]),
        identity_keys=[identity_key] if identity_key else (),
        codec=Inverting() if environment["CODEC"] == "yes" else None,
    )
    await Endpoint(app).listen("127.0.0.1", int(environment["PORT"]))
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main())
