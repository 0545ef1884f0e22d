"""Works out whether a send started its invocation, for ``Started.is_new``."""

from collections.abc import Mapping
from typing import Any

import msgspec

from perdure.proto.automatic_keys import is_automatic
from perdure.sdk.api.handlers import Handler
from perdure.sdk.api.unique import HEADER as UNIQUE_HEADER
from perdure.sdk.client.responses import RetriedResponse
from perdure.web.buffered_response import WholeResponse


class Receipt:
    """The outcome of one send. A handle may get it before the server has responded.

    ``headers`` are those from ``Client.using``, and ``key`` is the idempotency key, if any.
    """

    __slots__ = ("_has_automatic_key", "_may_join", "is_new")

    def __init__(
        self, handler: Handler[..., Any], headers: Mapping[str, str], key: str | None
    ) -> None:
        self.is_new: bool | None = None
        self._may_join = may_join(handler, headers)
        self._has_automatic_key = handler.kind != "WORKFLOW" and (not key or is_automatic(key))

    def read(self, response: WholeResponse) -> str:
        """Records the response to a single send, and returns the invocation's ID."""
        reply = msgspec.json.decode(response.body)
        self.record(reply.get("status", ""), is_retry=isinstance(response, RetriedResponse))
        return str(reply["invocationId"])

    def record(self, status: str, *, is_retry: bool) -> None:
        """Records the server's status. With ``is_retry``, an earlier attempt may have arrived."""
        if self._may_join:  # the server reports a call that has joined as accepted
            return
        if status == "Accepted":
            self.is_new = True
        elif status == "PreviouslyAccepted" and not (is_retry or self._has_automatic_key):
            self.is_new = False  # in the other cases, the send may be a duplicate of itself


def may_join(handler: Handler[..., Any], headers: Mapping[str, str]) -> bool:
    """Returns whether a call is unique, debounced or batched, and so may join another."""
    return bool(handler.options.unique or handler.options.gather) or UNIQUE_HEADER in headers
