"""The inputs and results of the ``perdure.Subscriptions`` handlers.

Results are sent to clients as HTTP responses, so they follow the Durable Streams protocol.
"""

from collections.abc import Mapping

import msgspec

from perdure.node.streams.subscription_state import SubscriptionSpec


class HttpResponse(msgspec.Struct):
    """An HTTP response for the ingress to forward. If ``body`` is JSON null, no body is sent."""

    status: int
    body: msgspec.Raw = msgspec.Raw(b"null")


class Creation(msgspec.Struct):
    """A request to create a subscription."""

    spec: SubscriptionSpec
    # The subscription's absolute URL.
    address: str


class Paths(msgspec.Struct):
    """A request to add streams to a subscription, or to remove them.

    The paths are relative to the subscription's root.
    """

    streams: list[str]


class Claim(msgspec.Struct):
    """A consumer's request to acquire a subscription's lease."""

    worker: str


class Acknowledgement(msgspec.Struct):
    """A consumer's report of its progress."""

    token: str
    wake_id: str
    generation: int
    # The offset up to which each stream has been processed, by path.
    offsets: dict[str, str] = {}
    done: bool = False
    # True if the consumer is releasing its lease.
    is_release: bool = False


class Retry(msgspec.Struct):
    """A request to wake the consumer immediately, skipping any backoff."""


class Report(msgspec.Struct):
    """Tells a subscription whether its consumer was notified successfully.

    If the consumer is a handler, this message also serves as a heartbeat while the handler runs.
    """

    wake_id: str
    problem: str = ""
    # The offsets that the consumer processed during the delivery itself.
    offsets: dict[str, str] = {}
    done: bool = False
    # True for a heartbeat, which renews the lease of a handler that is still running.
    is_running: bool = False


class Problem(msgspec.Struct, omit_defaults=True):
    """An error body, as defined by the Durable Streams protocol."""

    code: str
    message: str
    current_holder: str = ""
    generation: int = 0


def reject(status: int, code: str, message: str) -> HttpResponse:
    """Returns an error response in the Durable Streams format."""
    return json_response(status, {"error": Problem(code, message)})


def json_response(status: int, body: Mapping[str, object]) -> HttpResponse:
    return HttpResponse(status, msgspec.Raw(msgspec.json.encode(body)))


MISSING = reject(404, "SUBSCRIPTION_NOT_FOUND", "there is no such subscription")
