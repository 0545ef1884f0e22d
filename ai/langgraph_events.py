"""Records the events that a node or tool streams from inside a step.

The handler may act on each event, so a replay has to see the same ones. They are therefore stored
with the step's result, and delivered when the step has finished.
"""

import asyncio
import zlib
from collections.abc import Callable
from typing import Any

import msgspec
from langchain_core.runnables.config import var_child_runnable_config
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer

from perdure.ai.langgraph_closures import find_captured
from perdure.sdk.mistakes import warn_of_mistake
from perdure.sdk.source_location import find_user_code

_PREFIX = b"events "
_TUPLE = "__perdure_tuple__"
_serializer = JsonPlusSerializer()


class Listeners:
    """The queues from which the handler reads the events of a function with these arguments.

    Each queue is named after its source, so that a replay can find it.
    """

    def __init__(self, *arguments: Any) -> None:
        self.queues: dict[str, asyncio.Queue[Any]] = {}
        self._handlers: list[Any] = []
        for config in (var_child_runnable_config.get(), *arguments):
            if isinstance(config, dict) and "callbacks" in config:
                self._add_config(config)

    def deliver(self, recorded: bytes) -> bytes:
        """Delivers any events that ``Events.attach`` has added to an outcome, and returns that."""
        if not recorded.startswith(_PREFIX):
            return recorded
        events, outcome = msgspec.msgpack.decode(zlib.decompress(recorded.removeprefix(_PREFIX)))
        for name, content in events:
            if (queue := self.queues.get(name)) is not None:  # newer code may not be listening
                event = _restore(_serializer.loads_typed(content))
                self._mark_as_seen(event, queue)
                asyncio.get_running_loop().call_soon(queue.put_nowait, event)
        return bytes(outcome)

    def _add_config(self, config: Any) -> None:
        task, callbacks = config.get("configurable", {}), config["callbacks"]
        self._add("custom", getattr(task.get("__pregel_runtime"), "stream_writer", None))
        self._add("subgraphs", task.get("__pregel_stream"))
        for handler in getattr(callbacks, "handlers", callbacks) or ():
            self._handlers.append(handler)
            self._add("graph", getattr(handler, "stream", None))
            self._add("events", getattr(getattr(handler, "send_stream", None), "_queue", None))

    def _add(self, name: str, source: object) -> None:
        for value in find_captured(source):
            if isinstance(value, asyncio.Queue) and value not in self.queues.values():
                number = sum(each.startswith(name) for each in self.queues)
                self.queues[f"{name} {number}"] = value

    def _mark_as_seen(self, event: Any, queue: "asyncio.Queue[Any]") -> None:
        """Stops LangGraph from streaming a message again when a replayed node returns it."""
        match event:
            case (_, "messages", ({"event": "message-start"} as start, _)):
                message_id = start.get("message_id") or start.get("id")
            case (_, "messages", (object(id=message_id), _)):
                pass
            case _:
                return
        for handler in self._handlers:
            stream = getattr(handler, "stream", None)
            if hasattr(handler, "seen") and queue in find_captured(stream):
                handler.seen.add(message_id)


class Events:
    """The events of one attempt of a step."""

    def __init__(self, listeners: Listeners) -> None:
        self._listeners = listeners
        self._events: list[tuple[str, tuple[str, bytes]]] = []

    def intercept(self, callback: Callable[..., object], args: tuple[Any, ...]) -> bool:
        """Records the event that a callback would enqueue. Returns False for other callbacks."""
        for name, queue in self._listeners.queues.items():
            if callback == queue.put_nowait:
                self._events.append((name, _serializer.dumps_typed(_prepare(args[0]))))
                return True
        return False

    def discard(self, location: str) -> None:
        """Reports that the attempt has failed, so that there is no result to attach events to."""
        if self._events:
            warn_of_mistake(
                "discarded-events",
                f"{location} raised an exception in a step, so the events that it had streamed are "
                "discarded. To receive them, make it an `async` function without `durable`",
            )

    def attach(self, outcome: bytes) -> bytes:
        """Adds the events to a step's encoded outcome."""
        if not self._events:
            return outcome
        # Every token comes with the same metadata, which compresses well.
        return _PREFIX + zlib.compress(msgspec.msgpack.encode((self._events, outcome)))


def _prepare(value: Any) -> Any:
    """Tags tuples, which LangGraph's serializer turns into lists, and replaces what it rejects."""
    if type(value) is tuple:
        return {_TUPLE: _prepare([*value])}
    if type(value) is list:
        return [*map(_prepare, value)]
    if type(value) is dict:
        return {key: _prepare(each) for key, each in value.items()}
    try:
        _serializer.dumps_typed(value)
    except TypeError:
        warn_of_mistake(
            "unrecorded-event",
            f"{find_user_code()} streams a value of type {type(value).__name__}, which can't be "
            "recorded, so the handler receives its repr(). Stream values that a checkpoint can "
            "store, or make the function `async`",
        )
        return repr(value)
    return value


def _restore(value: Any) -> Any:
    if type(value) is list:
        return [*map(_restore, value)]
    if type(value) is not dict:
        return value
    if _TUPLE in value:
        return tuple(_restore(value[_TUPLE]))
    return {key: _restore(each) for key, each in value.items()}
