"""Records the events of pydantic-ai's streamed responses.

On its own, pydantic-ai records only the response and replays each part as one event, so a loop over
the deltas would receive nothing. It does accept a result with both a response and its events.
"""

from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from contextvars import ContextVar
from copy import deepcopy
from typing import Any
from weakref import WeakSet

from pydantic_ai import _utils
from pydantic_ai.agent import EventStreamHandler
from pydantic_ai.durable_exec._utils import StreamedActivityResult
from pydantic_ai.messages import ModelResponse
from pydantic_ai.models import CompletedStreamedResponse
from pydantic_ai.tools import RunContext

from perdure.ai.event_packing import unpack_events
from perdure.sdk.runtime.handler_attempt import current, is_in_handler

_events = ContextVar[list[Any] | None]("stream_events", default=None)
# Journals from before release 0.9.0 have no events, but do have the timers of debouncing.
_loops_with_events = WeakSet[object]()
_group_by_time = _utils.group_by_temporal


async def capture_events(request: Callable[[Any], Awaitable[Any]], parameters: Any) -> Any:
    """Makes a streamed request in a step, and adds the events to its result."""
    events = list[Any]()
    _events.set(events)
    response = await request(parameters)
    if not isinstance(response, ModelResponse):
        return response  # no result can hold both events and a fallback's output mode
    replay = CompletedStreamedResponse(
        response, model_request_parameters=parameters.model_request_parameters, replay_events=events
    )
    async for _ in replay:
        pass
    # The response is rebuilt from its events, which mustn't lose what a model has added later.
    if replay.get() != response:
        return response
    return StreamedActivityResult(response=response, events=events)


def tap_events(handler: EventStreamHandler[Any] | None) -> EventStreamHandler[Any] | None:
    """Wraps the user's event handler so that ``capture_events`` sees every event too."""
    events = _events.get()
    if events is None:
        return handler

    async def copy(stream: AsyncIterable[Any]) -> AsyncIterator[Any]:
        async for event in stream:
            events.append(deepcopy(event))
            yield event

    async def handle(ctx: RunContext[Any], stream: AsyncIterable[Any]) -> None:
        copied = copy(stream)
        if handler is not None:
            await handler(ctx, copied)
        async for _ in copied:
            pass

    return handle


def restore_events(response: object, packed: str) -> object:
    """Returns the serialized result from which pydantic-ai replays a stream in the handler."""
    _loops_with_events.add(current().loop)
    return {"response": response, "events": unpack_events(packed)}


def _debounce(aiterable: AsyncIterable[Any], soft_max_interval: float | None) -> Any:
    """Treats recorded events as simultaneous, so that every replay groups them alike."""
    if soft_max_interval is not None and is_in_handler() and current().loop in _loops_with_events:
        return aclosing(_as_one_group(aiterable))
    return _group_by_time(aiterable, soft_max_interval)


async def _as_one_group(events: AsyncIterable[Any]) -> AsyncGenerator[list[Any], None]:
    if group := [each async for each in events]:
        yield group


_utils.group_by_temporal = _debounce
