"""Promises of workflows: values that one handler waits for and another one sets."""

import asyncio
import warnings
from collections.abc import Generator
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, TypeVar, overload

from perdure.sdk.errors import OutsideHandler, TerminalError
from perdure.sdk.protocol import commands
from perdure.sdk.runtime.awaited import watch_value
from perdure.sdk.runtime.invocation import current
from perdure.sdk.runtime.loop import DurableFuture
from perdure.sdk.runtime.results import read_result
from perdure.sdk.serialization.codec_interface import Codec
from perdure.sdk.serialization.codecs import codec_for
from perdure.sdk.source_location import find_user_code

if TYPE_CHECKING:
    from perdure.sdk.api.handlers import Object

T = TypeVar("T")
_NOTHING = codec_for(None)


class Promise(Generic[T]):
    """A promise of one workflow. Await it for its value."""

    def __init__(self, name: str, codec: Codec) -> None:
        self._name = name
        self._codec = codec

    def __await__(self) -> Generator[Any, None, T]:
        return self._ask(commands.get_promise, self._codec).__await__()

    def peek(self) -> "DurableFuture[T | None]":
        """Returns a future for the value, or None if there is none yet."""
        found = self._ask(commands.peek_promise, self._codec)
        watch_value(found, f"promise {self._name}")
        return found

    def __bool__(self) -> bool:
        """Warns that the promise itself is no value, and thus always true."""
        warnings.warn(
            f"{find_user_code()} looks at promise {self._name} without `await`, so it is always "
            f"true. Write `await self.{self._name}`, or `await self.{self._name}.peek()`",
            RuntimeWarning,
            stacklevel=2,
        )
        return True

    def resolve(self, value: T) -> "DurableFuture[None]":
        """Sets the value. Await this: it fails if the promise had one.

        Without ``await`` the handler fails at its end.

        Raises:
            TypeError: the promise declares another type.
        """
        try:
            content = self._codec.encode(value)
        except (TypeError, ValueError) as error:
            raise TypeError(f"promise {self._name} can't have this value: {error}") from error
        return self._complete(current().payloads.encode(content))

    def reject(self, error: str | TerminalError) -> "DurableFuture[None]":
        """Makes the promise raise an error where it is awaited."""
        failed = error if isinstance(error, TerminalError) else TerminalError(error)
        return self._complete(current().payloads.encode_error(failed))

    def _ask(self, make: Any, codec: Codec) -> "DurableFuture[Any]":
        invocation = current()
        completion = invocation.journal.next_completion()
        future = invocation.expect(completion, partial(read_result, codec))
        invocation.journal.add(make(completion, self._name))
        return future

    def _complete(self, result: Any) -> "DurableFuture[None]":
        completed = self._ask(partial(_complete, result), _NOTHING)
        current().completed_promises.append(completed)
        return completed


async def check_completed(completed: list[DurableFuture[None]]) -> None:
    """Waits until promises have their values, at the end of a handler.

    Raises:
        TerminalError: one had a value before, and the handler hasn't noticed.
    """
    for future in completed:
        if not future.done():
            await asyncio.wait([future])
        if future._log_traceback:  # nothing has asked for the exception
            future.result()


def _complete(result: Any, completion: int, name: str) -> commands.Command:
    return commands.complete_promise(completion, name, result)


class PromiseField(Generic[T]):
    """A promise in the body of a ``Workflow``."""

    name = ""

    def __init__(self, kind: type[T]) -> None:
        self._codec = codec_for(kind)

    def __set_name__(self, owner: type[Any], name: str) -> None:
        self.name = name

    @overload
    def __get__(self, instance: None, owner: type[Any]) -> "PromiseField[T]": ...
    @overload
    def __get__(self, instance: "Object", owner: type[Any]) -> Promise[T]: ...
    def __get__(self, instance: "Object | None", owner: type[Any]) -> Any:
        if instance is None:
            return self
        if instance._states is None:
            raise OutsideHandler(
                f"{owner.__name__}.{self.name} belongs to another workflow: add a handler that "
                "resolves it, and call that"
            )
        if owner.service_kind != "WORKFLOW":
            raise TypeError(
                f"{find_user_code()} uses {owner.__name__}.{self.name}, but only workflows have "
                "promises: derive from Workflow, or wait for an awakeable"
            )
        return Promise(self.name, self._codec)


def promise(kind: type[T]) -> PromiseField[T]:
    """Declares a promise of a workflow, for a value of this type."""
    return PromiseField(kind)
