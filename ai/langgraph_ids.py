"""Gives messages the same IDs in every replay.

LangChain generates a random ID when a message is created, and LangGraph does if it still has none.
A node that runs as a step may return such an ID, in order to replace or remove the message, and its
recorded result would then refer to an ID that no replay has.

In a handler, an ID is derived from the run's seed, the message's role and text, and the number of
such messages so far. With a single sequence, one message more or less would shift all later IDs,
and a recorded result would remove the wrong message. That happens if a message is cached.
"""

from collections import Counter
from collections.abc import Iterable
from functools import wraps
from hashlib import sha256
from typing import Any
from uuid import UUID, uuid5
from weakref import WeakKeyDictionary

from langchain_core.language_models import chat_models
from langchain_core.messages import LC_AUTO_PREFIX, LC_ID_PREFIX, BaseMessage
from langgraph.graph import message as _reducers
from langgraph.graph import ui
from langgraph.pregel import _messages

from perdure.sdk.runtime.handler_attempt import is_in_handler, running_handler_attempt

_counts = WeakKeyDictionary[object, Counter[bytes]]()  # by the loop of an attempt

_init = BaseMessage.__init__
_coerce = _reducers._coerce_to_messages
_emit = _messages.StreamMessagesHandler._emit
_map = _messages._map_messages
_stamp = _messages._stamped
_stamp_dictionary = _messages._dict_with_id
_to_events = vars(chat_models)["achunks_to_events"]
_random_uuid = vars(ui)["uuid4"]


def _derive_id(role: object, content: object) -> UUID:
    attempt = running_handler_attempt()
    # A rerun starts with the seed of the run whose steps it reuses.
    seed = attempt.start.seed if attempt.run.part_seed is None else attempt.run.part_seed
    key = sha256(f"{seed} {role} {_text_of(content)}".encode(errors="replace")).digest()
    counts = _counts.setdefault(attempt.loop, Counter())
    counts[key] += 1
    return uuid5(UUID(bytes=key[:16]), str(counts[key]))


def _text_of(content: object) -> str:
    """Ignores the other fields of content blocks, which may have random IDs of their own."""
    if isinstance(content, list):
        return "".join(map(_text_of, content))
    text = content.get("text") if isinstance(content, dict) else content
    return text if isinstance(text, str) else ""


def _assign_ids(items: Iterable[object]) -> None:
    if is_in_handler():
        for item in items:
            if isinstance(item, BaseMessage) and item.id is None:
                item.id = str(_derive_id(item.type, item.content))


@wraps(_init)
def _init_with_id(message: BaseMessage, /, *args: Any, **kwargs: Any) -> None:
    """Covers a new message's default ID. Older versions of LangChain have none."""
    _init(message, *args, **kwargs)
    if is_in_handler() and message.id is not None and "id" not in message.model_fields_set:
        vars(message)["id"] = f"{LC_AUTO_PREFIX}{_derive_id(message.type, message.content)}"


@wraps(_coerce)
def _coerce_with_ids(*args: Any, **kwargs: Any) -> Any:
    """Covers ``add_messages``, which a conditional edge or a user's reducer may call first."""
    messages = _coerce(*args, **kwargs)
    _assign_ids(messages)
    return messages


@wraps(_emit)
def _emit_with_id(handler: Any, meta: Any, message: Any, *args: Any, **kwargs: Any) -> None:
    """Covers ``stream_mode="messages"``, which sees a node's result before the graph does."""
    _assign_ids([message])
    _emit(handler, meta, message, *args, **kwargs)


@wraps(_map)
def _map_with_ids(items: Any, step: Any, input_ids: Any, *args: Any, **kwargs: Any) -> Any:
    """Covers a list of messages in a graph's input or a node's result."""
    if input_ids is None:  # otherwise LangGraph derives the IDs from the caller's `run_id`
        _assign_ids(items)
    return _map(items, step, input_ids, *args, **kwargs)


@wraps(_stamp)
def _stamp_with_id(item: Any, input_ids: Any, *args: Any, **kwargs: Any) -> Any:
    """Covers a single message, or one that was given as a string or a tuple."""
    if input_ids is None:
        _assign_ids([item])
    return _stamp(item, input_ids, *args, **kwargs)


@wraps(_stamp_dictionary)
def _stamp_dictionary_with_id(item: Any, input_ids: Any, *args: Any, **kwargs: Any) -> Any:
    """Covers a message that was given as a dictionary, which is copied if it needs an ID."""
    stamped: Any = _stamp_dictionary(item, input_ids, *args, **kwargs)
    if stamped is not item and input_ids is None and is_in_handler():
        stamped["id"] = str(_derive_id(item.get("role", item.get("type")), item.get("content")))
    return stamped


@wraps(_to_events)
def _to_events_with_id(*args: Any, **kwargs: Any) -> Any:
    """Covers version 3 of ``astream_events``, which names a response after a random run ID."""
    if is_in_handler():
        kwargs["message_id"] = f"{LC_ID_PREFIX}-{_derive_id('response', None)}"
    return _to_events(*args, **kwargs)


def _make_ui_id() -> UUID:
    """Covers ``push_ui_message``."""
    return _derive_id("ui", None) if is_in_handler() else _random_uuid()


BaseMessage.__init__ = _init_with_id  # type: ignore[assignment,method-assign]
_messages.StreamMessagesHandler._emit = _emit_with_id  # type: ignore[assignment,method-assign]
vars(_messages).update(
    _map_messages=_map_with_ids, _stamped=_stamp_with_id, _dict_with_id=_stamp_dictionary_with_id
)
vars(chat_models).update(achunks_to_events=_to_events_with_id)
vars(_reducers).update(_coerce_to_messages=_coerce_with_ids)
vars(ui).update(uuid4=_make_ui_id)
