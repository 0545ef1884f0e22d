"""Stops a handler whose ADK sessions are in an ``InMemorySessionService`` that outlives it.

A replay would see the sessions and state of earlier attempts, and another worker would see none.
"""

from functools import wraps
from typing import Any
from weakref import WeakKeyDictionary, ref

from google.adk.sessions import InMemorySessionService

from perdure.sdk.errors import LostChange
from perdure.sdk.runtime.handler_attempt import current, is_in_handler, running_handler_attempt
from perdure.sdk.runtime.stops import stop

# The event loop of the attempt that created each service.
_creators = WeakKeyDictionary[Any, Any]()
_initialize = InMemorySessionService.__init__


def check_sessions(service: object, location: str) -> None:
    """Pauses the invocation if ``service`` is in memory, and this attempt hasn't created it."""
    attempt = running_handler_attempt()
    if isinstance(service, InMemorySessionService) and _creators.get(service) != ref(attempt.loop):
        text = (
            f"{location} uses an InMemorySessionService that outlives the handler, so a replay "
            "would see the sessions of earlier attempts, and other workers would see none. Create "
            "the service in the handler, or use `StateSessions` to keep the conversation"
        )
        stop(attempt, LostChange(text))


@wraps(_initialize)
def _initialize_and_note(service: Any, *args: Any, **kwargs: Any) -> None:
    _initialize(service, *args, **kwargs)
    if is_in_handler():
        _creators[service] = ref(current().loop)


InMemorySessionService.__init__ = _initialize_and_note
