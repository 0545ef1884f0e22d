"""The format in which the responses of LangChain's models are recorded.

Releases up to 0.8.0 recorded a bare message. They never streamed to the graph, and hid the wrapped
model's capabilities, so LangChain took different paths. An invocation with such a response in its
journal stays on those paths.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

from langchain_core.messages import AIMessageChunk, BaseMessage, message_to_dict, messages_from_dict
from pydantic import BaseModel, ValidationError

from perdure.sdk.runtime.handler_attempt import current_if_any, is_in_handler
from perdure.sdk.runtime.loop import DurableLoop

STEP_NAME = "model"

_is_legacy: WeakKeyDictionary[DurableLoop, bool] = WeakKeyDictionary()


def is_legacy_invocation() -> bool:
    """Returns whether the current invocation has a response from release 0.8.0 or earlier.

    This looks ahead in the journal, so it must be called before the first request is replayed.
    """
    if not is_in_handler() or (attempt := current_if_any()) is None:
        return False
    if attempt.loop not in _is_legacy:
        results = map(attempt.payloads.decode, attempt.journal.peek_results(STEP_NAME))
        responses = (each for each in results if each.startswith((b'{"type":', b'{"chunks":')))
        _is_legacy[attempt.loop] = next(responses, b"").startswith(b'{"type":')
    return _is_legacy[attempt.loop]


def dump_response(message: BaseMessage, chunks: Sequence[AIMessageChunk]) -> Any:
    """Converts a response, and the chunks to stream to the handler, to JSON-serializable data."""
    fields = [_without_instance(each).model_dump(exclude_defaults=True) for each in chunks]
    return {"chunks": fields} | message_to_dict(_without_instance(message))


def load_message(recorded: Any, schema: object) -> BaseMessage:
    """Returns a recorded response. ``schema`` is the request's ``response_format``, if any."""
    (message,) = messages_from_dict([recorded])
    if not is_legacy_invocation():
        _restore_instance(message, message.text, schema)
    return message


def load_chunks(recorded: Any, schema: object) -> list[AIMessageChunk]:
    """Returns a recorded response's chunks. If it wasn't streamed, there is only one."""
    fields = recorded.get("chunks") or [recorded["data"] | {"type": "AIMessageChunk"}]
    chunks = [AIMessageChunk(**each) for each in fields]
    text = "".join(each.text for each in chunks)
    for chunk in chunks:
        _restore_instance(chunk, text, schema)
    return chunks


def _without_instance(message: BaseMessage) -> BaseMessage:
    """Replaces the instance of the user's schema that OpenAI's client attaches to a message."""
    parsed = message.additional_kwargs.get("parsed")
    if not isinstance(parsed, BaseModel):
        return message
    extras = message.additional_kwargs | {"parsed": parsed.model_dump(mode="json", by_alias=True)}
    return message.model_copy(update={"additional_kwargs": extras})


def _restore_instance(message: BaseMessage, text: str, schema: object) -> None:
    """Parses the text as the client did, because validators must not see their own output."""
    is_parsed = message.additional_kwargs.get("parsed") is not None
    if is_parsed and isinstance(schema, type) and issubclass(schema, BaseModel):
        with suppress(ValidationError):  # LangChain's parser then validates the recorded fields
            message.additional_kwargs["parsed"] = schema.model_validate_json(text)
