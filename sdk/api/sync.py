"""The words of ``perdure`` for handlers without ``await``.

    from perdure.sync import Object, Service, handler, sleep, state, step

    class Stock(Object):
        left = state(10)

        @handler
        def reserve(self, count: int) -> int:
            self.left -= count
            return self.left

    shop = Service("Shop")

    @shop.handler
    def buy(items: list[str]) -> int:
        calls = [Stock(item).reserve.start(1) for item in items]  # all at once
        sleep(60)
        return sum(call.result() for call in calls)

Each handler has a thread while it works. ``start`` works in async handlers, too: ``await`` what it
returns.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Generator, Mapping
from contextlib import AbstractContextManager
from datetime import datetime
from types import TracebackType
from typing import Any, Concatenate, Generic, ParamSpec, Protocol, Self, TypeVar, overload

from perdure.sdk.api import context, mappings, promises, sagas, steps
from perdure.sdk.api.calls import CallOptions, Sent
from perdure.sdk.api.handler_options import HandlerOptions
from perdure.sdk.api.handlers import BoundHandler, Handler, Method, Object
from perdure.sdk.api.handlers import Service as AsyncService
from perdure.sdk.api.labels import LabelValues
from perdure.sdk.api.steps import StepOptions
from perdure.sdk.api.unique import Unique
from perdure.sdk.errors import TerminalError
from perdure.sdk.options import Duration, make_options, to_seconds
from perdure.sdk.retries import Retry
from perdure.sdk.runtime.awaited import note_waiting
from perdure.sdk.runtime.invocation import is_in_handler
from perdure.sdk.runtime.threads import wait

P = ParamSpec("P")
R = TypeVar("R")
S = TypeVar("S", bound=Object)
T = TypeVar("T")


class Pending(Generic[R]):
    """A call or step that runs."""

    def __init__(self, future: Awaitable[R]) -> None:
        self._future = future
        note_waiting(future)  # `start` says that the handler goes on

    def result(self) -> R:
        """Waits for the end, and returns the result."""
        return wait(self._future)

    def cancel(self) -> None:
        """Cancels the call or step, if it hasn't ended."""
        assert isinstance(self._future, asyncio.Future)
        self._future.cancel()

    def __await__(self) -> Generator[Any, None, R]:
        return self._future.__await__()


class SyncSent(Generic[R]):
    """An invocation that runs beside this one."""

    def __init__(self, sent: Sent[R]) -> None:
        self._sent = sent

    def id(self) -> str:
        """Returns the id of the invocation: inv_..."""
        return wait(self._sent.id())

    def result(self) -> R:
        """Waits for the end of the invocation, and returns its result."""
        return wait(self._sent.result())

    def cancel(self) -> None:
        """Cancels the invocation, if it hasn't ended."""
        wait(self._sent.cancel())

    def signal(self, name: str, value: Any = None) -> None:
        """Sends a value to ``signal(name, type)`` in the invocation."""
        wait(self._sent.signal(name, value))

    def reject_signal(self, name: str, error: str | TerminalError) -> None:
        """Makes ``signal(name, type)`` in the invocation raise an error."""
        wait(self._sent.reject_signal(name, error))


# --- Handlers and steps ---------------------------------------------------------------------------


class SyncCallOptions(Generic[P, R]):
    """A handler to call, with options for the call."""

    def __init__(self, options: CallOptions[P, R]) -> None:
        self._options = options

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Calls the handler, and returns its result."""
        return wait(self._options(*args, **kwargs))

    def start(self, *args: P.args, **kwargs: P.kwargs) -> Pending[R]:
        """Calls the handler, and goes on."""
        return Pending(self._options(*args, **kwargs))

    def send(self, *args: P.args, **kwargs: P.kwargs) -> SyncSent[R]:
        """Starts the handler without waiting for it."""
        return SyncSent(self._options.send(*args, **kwargs))


class SyncHandler(Handler[P, R]):
    """A handler whose calls return its result."""

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:  # type: ignore[override]
        """Calls the handler, and returns its result."""
        return self.using()(*args, **kwargs)

    def start(self, *args: P.args, **kwargs: P.kwargs) -> Pending[R]:
        """Calls the handler, and goes on."""
        return self.using().start(*args, **kwargs)

    def send(self, *args: P.args, **kwargs: P.kwargs) -> SyncSent[R]:  # type: ignore[override]
        """Starts the handler without waiting for it."""
        return self.using().send(*args, **kwargs)

    def using(  # type: ignore[override]
        self,
        *,
        delay: Duration | datetime = 0,
        headers: Mapping[str, str] | None = None,
        idempotency_key: str | None = None,
        scope: str | None = None,
        limit_key: str | None = None,
        labels: LabelValues | None = None,
        deadline: Duration | datetime | None = None,
        unique: Unique | str | None = None,
    ) -> SyncCallOptions[P, R]:
        """Returns the handler with options for one call."""
        made = super().using(
            delay=delay,
            headers=headers,
            idempotency_key=idempotency_key,
            scope=scope,
            limit_key=limit_key,
            labels=labels,
            deadline=deadline,
            unique=unique,
        )
        return SyncCallOptions(made)


class SyncBoundHandler(BoundHandler[P, R]):
    """A handler of one object. Within the object's own invocation, a call is a plain call."""

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:  # type: ignore[override]
        """Calls the handler, and returns its result."""
        if self._instance._states is not None:
            result: R = self._handler.function(self._instance, *args, **kwargs)
            return result
        return self.using()(*args, **kwargs)

    def start(self, *args: P.args, **kwargs: P.kwargs) -> Pending[R]:
        """Calls the handler, and goes on."""
        return self.using().start(*args, **kwargs)

    def send(self, *args: P.args, **kwargs: P.kwargs) -> SyncSent[R]:  # type: ignore[override]
        """Starts the handler without waiting for it."""
        return self.using().send(*args, **kwargs)

    def using(  # type: ignore[override]
        self,
        *,
        delay: Duration | datetime = 0,
        headers: Mapping[str, str] | None = None,
        idempotency_key: str | None = None,
        scope: str | None = None,
        limit_key: str | None = None,
        labels: LabelValues | None = None,
        deadline: Duration | datetime | None = None,
        unique: Unique | str | None = None,
    ) -> SyncCallOptions[P, R]:
        """Returns the handler with options for one call."""
        made = super().using(
            delay=delay,
            headers=headers,
            idempotency_key=idempotency_key,
            scope=scope,
            limit_key=limit_key,
            labels=labels,
            deadline=deadline,
            unique=unique,
        )
        return SyncCallOptions(made)


class SyncMethod(Method[S, P, R]):
    """A handler in the body of an ``Object`` or ``Workflow``."""

    @overload
    def __get__(self, instance: None, owner: type[S]) -> "SyncMethod[S, P, R]": ...
    @overload
    def __get__(self, instance: S, owner: type[S]) -> SyncBoundHandler[P, R]: ...
    def __get__(self, instance: S | None, owner: type[S]) -> Any:
        if instance is None:
            return self
        return SyncBoundHandler(owner.handlers[self.name], instance)


class _MethodDecorator(Protocol):
    def __call__(self, function: Callable[Concatenate[S, P], R], /) -> SyncMethod[S, P, R]: ...


@overload
def handler(function: Callable[Concatenate[S, P], R], /) -> SyncMethod[S, P, R]: ...
@overload
def handler(
    *,
    shared: bool = False,
    name: str | None = None,
    final: tuple[type[Exception], ...] = (),
    **options: Any,
) -> _MethodDecorator: ...
def handler(function: Any = None, /, *, shared: bool = False, **options: Any) -> Any:
    """Makes a method of an ``Object`` or ``Workflow`` a handler.

    ``shared``: it may read the state while another handler of the same key writes.
    """
    if function is None:
        return lambda made: SyncMethod(made, shared, options)
    return SyncMethod(function, shared, options)


class _HandlerDecorator(Protocol):
    def __call__(self, function: Callable[P, R], /) -> SyncHandler[P, R]: ...


class Service(AsyncService):
    """Handlers without a key. Any number of their invocations run at once.

    shop = Service("Shop")

    @shop.handler
    def buy(item: str) -> str: ...
    """

    @overload  # type: ignore[override]
    def handler(self, function: Callable[P, R], /) -> SyncHandler[P, R]: ...
    @overload
    def handler(
        self, *, name: str | None = None, final: tuple[type[Exception], ...] = (), **options: Any
    ) -> _HandlerDecorator: ...
    def handler(self, function: Any = None, /, **options: Any) -> Any:  # type: ignore[misc]
        """Makes a function a handler of this service."""
        name, final = options.pop("name", None), options.pop("final", ())

        def make(made: Callable[..., Any]) -> SyncHandler[..., Any]:
            found: SyncHandler[..., Any] = SyncHandler(
                made,
                service=self,
                name=name,
                kind=None,
                final=final,
                options=make_options(HandlerOptions, options),
            )
            self.add_handler(found)
            return found

        return make if function is None else make(function)


class SyncStep(steps.Step[P, R]):
    """A function that runs once for each time that a handler calls it."""

    is_awaited = False

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:  # type: ignore[override]
        """Runs the step, and returns its result. Outside of handlers the function just runs."""
        if is_in_handler():
            return wait(super().__call__(*args, **kwargs))
        result: R = self.function(*args, **kwargs)
        return result

    def start(self, *args: P.args, **kwargs: P.kwargs) -> Pending[R]:
        """Starts the step, and goes on."""
        return Pending(super().__call__(*args, **kwargs))


class _StepDecorator(Protocol):
    def __call__(self, function: Callable[P, R], /) -> SyncStep[P, R]: ...


@overload
def step(
    function: Callable[P, R],
    /,
    *,
    name: str | None = None,
    retry: Retry = ...,
    final: tuple[type[BaseException], ...] = (),
    timeout: Duration | None = None,
    stall_timeout: Duration | None = None,
    stop_grace: Duration = ...,
    thread: bool = True,
    process: bool = False,
) -> SyncStep[P, R]: ...
@overload
def step(
    *,
    name: str | None = None,
    retry: Retry = ...,
    final: tuple[type[BaseException], ...] = (),
    timeout: Duration | None = None,
    stall_timeout: Duration | None = None,
    stop_grace: Duration = ...,
    thread: bool = True,
    process: bool = False,
) -> _StepDecorator: ...
@overload
def step(  # type: ignore[overload-overlap]  # for Django, whose models find their connection
    *,
    once: Callable[[], AbstractContextManager[None]],
    name: str | None = None,
    retry: Retry = ...,
    final: tuple[type[BaseException], ...] = (),
    timeout: Duration | None = None,
    stall_timeout: Duration | None = None,
    stop_grace: Duration = ...,
) -> _StepDecorator: ...
@overload
def step(
    *,
    once: Callable[[], AbstractContextManager[T]],
    name: str | None = None,
    retry: Retry = ...,
    final: tuple[type[BaseException], ...] = (),
    timeout: Duration | None = None,
    stall_timeout: Duration | None = None,
    stop_grace: Duration = ...,
) -> Callable[[Callable[Concatenate[T, P], R]], SyncStep[P, R]]: ...
def step(function: Any = None, /, **options: Any) -> Any:
    """Makes a function a step: what it does is done once, and its result is recorded."""
    settings = make_options(StepOptions, options)
    if function is None:
        return lambda made: SyncStep(made, settings)
    return SyncStep(function, settings)


# --- Waiting --------------------------------------------------------------------------------------


def sleep(seconds: Duration) -> None:
    """Waits durably: the time goes on while no process runs."""
    wait(asyncio.sleep(to_seconds("seconds", seconds)))


def sleep_until(moment: datetime) -> None:
    """Waits until a moment, which must have a time zone."""
    wait(context.sleep_until(moment))


def signal(name: str, kind: type[T]) -> T:
    """Waits for the next signal of this name, and returns its value."""
    return wait(context.signal(name, kind))


def stream(*messages: Any, name: str = "") -> None:
    """Publishes messages between steps: see ``perdure.stream``."""
    wait(context.stream(*messages, name=name))


class Awakeable(Pending[T]):
    """A value from outside: pass ``id`` on, then ask for the ``result``."""

    def __init__(self, hook: context.Awakeable[T]) -> None:
        super().__init__(hook)
        self.id = hook.id


def awakeable(kind: type[T]) -> Awakeable[T]:
    """Returns an awakeable for a value of this type."""
    return Awakeable(context.awakeable(kind))


def running(invocation_id: str, kind: type[T] = object) -> SyncSent[T]:  # type: ignore[assignment]
    """Returns another invocation by its id, to wait for it, signal or cancel it."""
    return SyncSent(context.running(invocation_id, kind))


# --- State and promises ---------------------------------------------------------------------------


class Entries(Generic[T]):
    """The entries of one mapping during an invocation."""

    def __init__(self, entries: mappings.Entries[T]) -> None:
        self._entries = entries

    def get(self, key: str) -> T | None:
        """Returns the value of a key, or None."""
        return wait(self._entries.get(key))

    def keys(self) -> list[str]:
        """Returns all keys, in their order."""
        return wait(self._entries.keys())

    def __setitem__(self, key: str, value: T) -> None:
        self._entries[key] = value

    def __delitem__(self, key: str) -> None:
        del self._entries[key]

    def clear(self) -> None:
        """Removes all state of the object, also that outside of this mapping."""
        self._entries.clear()


class MappingField(mappings.MappingField[T]):
    """A mapping in the body of an ``Object``."""

    @overload  # type: ignore[override]
    def __get__(self, instance: None, owner: type[Any]) -> "MappingField[T]": ...
    @overload
    def __get__(self, instance: Object, owner: type[Any]) -> Entries[T]: ...
    def __get__(self, instance: Object | None, owner: type[Any]) -> Any:
        return self if instance is None else Entries(super().__get__(instance, owner))


def mapping(kind: type[T], *, prefix: str | None = None) -> MappingField[T]:
    """Declares state with a key for each entry."""
    return MappingField(kind, prefix)


class Promise(Generic[T]):
    """A promise of one workflow."""

    def __init__(self, promise: promises.Promise[T]) -> None:
        self._promise = promise

    def result(self) -> T:
        """Waits for the value."""
        return wait(self._promise)

    def peek(self) -> T | None:
        """Returns the value, or None if there is none yet."""
        return wait(self._promise.peek())

    def resolve(self, value: T) -> None:
        """Sets the value, for every handler of this workflow that waits for it."""
        wait(self._promise.resolve(value))

    def reject(self, error: str | TerminalError) -> None:
        """Makes the promise raise an error where its result is awaited."""
        wait(self._promise.reject(error))


class PromiseField(promises.PromiseField[T]):
    """A promise in the body of a ``Workflow``."""

    @overload  # type: ignore[override]
    def __get__(self, instance: None, owner: type[Any]) -> "PromiseField[T]": ...
    @overload
    def __get__(self, instance: Object, owner: type[Any]) -> Promise[T]: ...
    def __get__(self, instance: Object | None, owner: type[Any]) -> Any:
        return self if instance is None else Promise(super().__get__(instance, owner))


def promise(kind: type[T]) -> PromiseField[T]:
    """Declares a promise of a workflow, for a value of this type."""
    return PromiseField(kind)


class Saga(sagas.Saga):
    """Runs what was registered with ``undo``, the last first, if the block fails for good.

    with Saga() as saga:
        saga.undo(cancel_flight, trip)
        book_flight(trip)
    """

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for undo in self.take(error):
            result = undo()
            if inspect.isawaitable(result):
                wait(result)
