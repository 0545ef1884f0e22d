"""Notices when an invocation's calls to an MCP server end up in different sessions.

A step records a random label for each session that it used, which later steps compare with theirs.
LangChain's tools and pydantic-ai's dynamic toolsets hide their clients, so this module observes the
method through which FastMCP's clients send every request.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache, wraps
from hashlib import sha256
from typing import Any
from weakref import WeakKeyDictionary

from perdure.core.entropy import SystemEntropy
from perdure.sdk.mistakes import isolating_check, warn_of_mistake
from perdure.sdk.runtime.handler_attempt import current

Labels = dict[str, int]
"""The labels of sessions, by a hash of the server's address, which may contain a secret."""

_entropy = SystemEntropy()
_labels = WeakKeyDictionary[object, int]()
_recorded = WeakKeyDictionary[object, Labels]()  # by the loop of a handler's attempt
_observer = ContextVar[Callable[[Any], None] | None]("mcp_observer", default=None)


def find_recorded_labels() -> Labels:
    """Returns the labels of the handler's earlier steps, to which the caller adds its own."""
    return _recorded.setdefault(current().loop, {})


@contextmanager
def watching_sessions(earlier: Labels, caller: str) -> Iterator[Labels]:
    """Collects the labels of a step's sessions, and warns if one differs from ``earlier``."""
    labels = Labels()

    @isolating_check()
    def observe(client: Any) -> None:
        if not client.is_connected() or (label := label_session(client)) is None:
            return
        server = sha256(repr(client.transport).encode()).hexdigest()[:12]
        labels[server] = label
        if earlier.get(server, label) != label:
            warn_of_mistake(
                "mcp-reconnected",
                f"{caller} reconnected to its MCP server, which has lost any state of the earlier "
                "session. If its tools depend on such state, store it outside the session and pass "
                "its ID as an argument, or open the connection and make all the calls in one step",
            )

    if client_class := getattr(sys.modules.get("fastmcp.client.client"), "Client", None):
        _observe_requests(client_class)
    token = _observer.set(observe)
    try:
        yield labels
    finally:
        _observer.reset(token)


def label_session(client: Any) -> int | None:
    """Identifies a client's session, or returns None if the server can't tell sessions apart."""
    if not client.is_connected():  # with credentials for each run, every call has its own client
        return _entropy.bits(48)
    transport = client.transport
    if type(transport).__name__ == "StreamableHttpTransport":
        has_session = transport.get_session_id() is not None
    else:  # either a subprocess, or a protocol version with a handshake
        has_session = hasattr(transport, "keep_alive") or client.initialize_result is not None
    return _labels.setdefault(client.session, _entropy.bits(48)) if has_session else None


@cache
@isolating_check()
def _observe_requests(client_class: Any) -> None:
    send = client_class._await_with_session_monitoring

    @wraps(send)
    async def observe_and_send(client: Any, *args: Any, **kwargs: Any) -> Any:
        if (observe := _observer.get()) is not None:
            observe(client)
        return await send(client, *args, **kwargs)

    client_class._await_with_session_monitoring = observe_and_send
