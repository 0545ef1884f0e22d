"""Exposes a node's outgoing and incoming webhooks to the admin API and metrics.

Incoming webhooks are implemented in ``node/ingress``, which depends on this package. Importing the
implementation would create a cycle, so ``Receiver`` is a protocol.
"""

from collections import Counter
from typing import Protocol

import msgspec

from perdure.access.recorded_headers import RecordedHeaders
from perdure.engine.commands.commands import Invoke, Signal
from perdure.node.webhooks.delivery import WebhookDelivery
from perdure.web.exchange import Exchange


class Receiver(Protocol):
    """Verifies incoming webhook requests."""

    # The number of requests, by webhook and outcome.
    outcomes: Counter[tuple[str, str]]

    def receive(self, exchange: Exchange, recorded: RecordedHeaders) -> Invoke | Signal:
        """Verifies an incoming webhook's signature, and converts the request to a log command.

        The command either invokes a handler or completes an awakeable.
        """
        ...

    def failing(self) -> dict[str, str]:
        """Returns the reasons for recent rejections, by webhook name.

        A webhook is included only if its latest request was rejected.
        """
        ...

    def missing_keys(self) -> dict[str, str]:
        """Describes, by webhook name, the object keys that events without a key have shared."""
        ...


class NodeWebhooks(msgspec.Struct, frozen=True):
    """A node's webhook sender and receiver."""

    delivery: WebhookDelivery
    receiver: Receiver
