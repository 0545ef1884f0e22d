"""Inputs and results of the handlers of ``perdure.Subscriptions``. Pure.

Clients get the results as HTTP responses. So they have the forms of the Durable Streams protocol.
"""

from collections.abc import Mapping

import msgspec

from perdure.node.streams.subscription_state import SubscriptionSpec


class HttpResponse(msgspec.Struct):
    """The response to a client, which the ingress only passes on. ``body``: JSON, null for none."""

    status: int
    body: msgspec.Raw = msgspec.Raw(b"null")


class Creation(msgspec.Struct):
    """``address``: the absolute URL of the subscription."""

    spec: SubscriptionSpec
    address: str


class Paths(msgspec.Struct):
    """Names of streams below the root of a subscription."""

    streams: list[str]


class Claim(msgspec.Struct):
    """A worker that wants to read."""

    worker: str


class Acknowledgement(msgspec.Struct):
    """Offsets up to which a worker has read, by path. ``is_release``: it gives the lease back."""

    token: str
    wake_id: str
    generation: int
    offsets: dict[str, str] = {}
    done: bool = False
    is_release: bool = False


class Retry(msgspec.Struct):
    """A request to call the worker now."""


class Report(msgspec.Struct):
    """The outcome of a delivery. ``offsets``: up to where the worker has read at once.

    ``is_running``: the worker is a handler that has not ended yet.
    """

    wake_id: str
    problem: str = ""
    offsets: dict[str, str] = {}
    done: bool = False
    is_running: bool = False


class Problem(msgspec.Struct, omit_defaults=True):
    """An error as the protocol shows it."""

    code: str
    message: str
    current_holder: str = ""
    generation: int = 0


def reject(status: int, code: str, message: str) -> HttpResponse:
    """Returns a response with an error of the protocol."""
    return json_response(status, {"error": Problem(code, message)})


def json_response(status: int, body: Mapping[str, object]) -> HttpResponse:
    """Returns a response with a JSON body."""
    return HttpResponse(status, msgspec.Raw(msgspec.json.encode(body)))


MISSING = reject(404, "SUBSCRIPTION_NOT_FOUND", "there is no such subscription")
