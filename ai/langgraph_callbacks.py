"""Runs LangChain's synchronous callbacks in the handler, like its async ones.

LangChain would ask for a thread, which handlers can't use, and then drop the event.
"""

from functools import wraps
from typing import Any

from langchain_core.callbacks import manager

from perdure.sdk.runtime.handler_attempt import is_in_handler


class _Inline:
    """A view of a callback handler, which may be shared with code that does use threads."""

    def __init__(self, handler: object) -> None:
        self._handler = handler

    def __getattribute__(self, name: str) -> Any:
        return name == "run_inline" or getattr(super().__getattribute__("_handler"), name)


_dispatch = manager._ahandle_event_for_handler


@wraps(_dispatch)
async def _dispatch_inline(handler: Any, *args: Any, **kwargs: Any) -> None:
    if is_in_handler():
        handler = _Inline(handler)
    await _dispatch(handler, *args, **kwargs)


vars(manager)["_ahandle_event_for_handler"] = _dispatch_inline
