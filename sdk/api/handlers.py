"""Services, objects and workflows: what a program declares."""

import inspect
import sys
import warnings
from collections.abc import Callable, Coroutine, Mapping
from datetime import datetime
from functools import partial, update_wrapper
from typing import (
    TYPE_CHECKING,
    Any,
    ClassVar,
    Concatenate,
    Generic,
    NoReturn,
    ParamSpec,
    Protocol,
    Self,
    TypeVar,
    cast,
    overload,
)

from perdure.sdk.api.calls import Call, CallOptions, Sent
from perdure.sdk.api.continuation import check_is_running, continue_as_new
from perdure.sdk.api.handler_options import HandlerOptions, ServiceOptions
from perdure.sdk.api.inputs import declared_by, read_input
from perdure.sdk.api.labels import LabelValues
from perdure.sdk.api.members import check_members, check_settable
from perdure.sdk.api.middleware import around_handlers, enter_handler
from perdure.sdk.api.promises import check_completed
from perdure.sdk.api.propagation import make_context, propagated
from perdure.sdk.api.schedules import check_schedule
from perdure.sdk.api.server_options import warn_of_declared_options
from perdure.sdk.api.states import StateField, States, StatesOfStep
from perdure.sdk.api.unique import Unique
from perdure.sdk.options import Duration, make_options, to_exceptions
from perdure.sdk.own_log import warn_unsupported
from perdure.sdk.runtime import tracing
from perdure.sdk.runtime.causes import find_result, without_results
from perdure.sdk.runtime.invocation import Invocation, current
from perdure.sdk.runtime.labels import LabelState, current_labels
from perdure.sdk.runtime.logs import invocation_id
from perdure.sdk.runtime.runs import find_continuation
from perdure.sdk.runtime.threads import HandlerThread
from perdure.sdk.serialization.copies import copy_value
from perdure.sdk.serialization.signature import Signature, encode_result, read_signature
from perdure.sdk.serialization.wrappers import as_function
from perdure.sdk.source_location import describe_function, find_user_code

P = ParamSpec("P")
R = TypeVar("R")
S = TypeVar("S", bound="Object")

SERVICE, OBJECT, WORKFLOW = "SERVICE", "VIRTUAL_OBJECT", "WORKFLOW"


class Handler(Generic[P, R]):
    """A function that can be called durably: its caller and itself continue after any crash."""

    has_middleware = True  # False for the test fixture's own handlers
    _has_checked_options = False  # against a server that ignores some of them

    def __init__(
        self,
        function: Callable[..., Any],
        *,
        service: "ServiceLike",
        name: str | None,
        kind: str | None,
        final: type[Exception] | tuple[type[Exception], ...],
        options: HandlerOptions,
        has_self: bool = False,
    ) -> None:
        self.function = function
        self.service = service
        self.name = name or function.__name__
        self.kind = kind
        self.final = to_exceptions("final", final)
        self.options = options
        self.signature: Signature = read_signature(function, skips_self=has_self)
        if options.schedule is not None:
            check_schedule(options.schedule, self.signature, function)
        self.is_async = inspect.iscoroutinefunction(function)
        update_wrapper(self, function)

    def __repr__(self) -> str:
        return f"<handler {self.service_name}/{self.name}>"

    @property
    def service_name(self) -> str:
        return self.service.service_name

    @property
    def target(self) -> "tuple[Handler[P, R], str | None]":
        """The handler, and the key of its object, if it has one."""
        return self, None

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Call[R]:
        """Calls the handler from another one. Await the call for its result."""
        return CallOptions(self, "")(*args, **kwargs)

    def send(self, *args: P.args, **kwargs: P.kwargs) -> Sent[R]:
        """Starts the handler without waiting for it."""
        return CallOptions(self, "").send(*args, **kwargs)

    def using(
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
    ) -> CallOptions[P, R]:
        """Returns the handler with options for one call.

        ``scope`` and ``limit_key``: what the call counts for, if rules limit how many run.
        ``labels``: added to those that the call inherits. ``deadline``: when the call is cancelled,
        as a time or as a duration that begins after ``delay``.
        ``unique``: a key for which only one invocation runs at a time; see ``Unique``.
        """
        return CallOptions(
            self,
            "",
            delay=delay,
            headers=headers,
            idempotency_key=idempotency_key,
            scope=scope,
            limit_key=limit_key,
            labels=labels,
            deadline=deadline,
            unique=unique,
        )

    def continue_as_new(self, *args: P.args, **kwargs: P.kwargs) -> NoReturn:
        """Like ``perdure.continue_as_new``, with arguments that type checkers can verify."""
        check_is_running(*self.target)
        continue_as_new(*args, **kwargs)

    def run(self, invocation: Invocation) -> Coroutine[Any, Any, bytes]:
        """Runs the function for an invocation, and returns its encoded result."""
        if propagated or around_handlers:
            invocation.context = make_context(invocation.journal.headers, invocation.context)
        if tracing.is_used():
            name = f"{self.service_name}/{self.name}"
            return tracing.trace_attempt(invocation, name, partial(self._run, invocation))
        return self._run(invocation)

    async def _run(self, invocation: Invocation) -> bytes:
        invocation.handler = self
        start = invocation.start
        invocation_id.set(start.name)
        if start.labels:
            invocation.labels = LabelState(start.labels)
            current_labels.set(invocation.labels)
        if start.labels is None:
            if invocation.runs_steps and not self._has_checked_options:
                self._has_checked_options = True
                warn_of_declared_options(self, has_codec=invocation.payloads.codec is not None)
        elif self.options.unique is not None and not start.is_unique and invocation.runs_steps:
            warn_unsupported(repr(self), "unique")  # an older node has accepted this call
        if around_handlers and self.has_middleware:
            enter_handler(invocation)
        arguments = read_input(self, invocation)
        target = await self.service.instance_for(invocation, self)
        try:
            result = await self.run_plainly(invocation, *target, **arguments)
            await check_completed(invocation.completed_promises)
        except BaseException as error:  # bulkhead: it may be a result
            if (continuation := find_continuation(error)) is not None:
                await check_completed(invocation.completed_promises)
                invocation.next_declaration = declared_by(self)
                return continuation.content
            failure = find_result(error, self.final, is_replayed=True)
            if failure is None and isinstance(error, SystemExit):
                raise RuntimeError("the handler wants to end the process") from error
            found = failure or without_results(error, self.final, is_replayed=True)
            if found is error:
                raise
            if found.__cause__ is not error:  # see ``drop_tracebacks``, which won't find this one
                BaseException.with_traceback(error, None)
        else:
            content = encode_result(self.signature.result, self.function, result)
            return invocation.payloads.encode(content)
        raise found

    async def run_plainly(self, invocation: Invocation, /, *args: Any, **kwargs: Any) -> Any:
        """Runs the function within an invocation. Without ``async`` it gets a thread."""
        call = partial(self.function, *args, **kwargs)
        result = call() if self.is_async else await HandlerThread(invocation, call).run()
        return await result if inspect.isawaitable(result) else result


class ServiceLike(Protocol):
    """A service, object or workflow, as servers and clients see it."""

    service_name: str
    service_kind: str
    handlers: dict[str, Handler[..., Any]]
    service_options: ServiceOptions
    documentation: str

    async def instance_for(
        self, invocation: Invocation, handler: Handler[..., Any]
    ) -> tuple[Any, ...]:
        """Returns the first arguments of the handler's function."""
        ...


class _ServiceDecorator(Protocol):
    @overload
    def __call__(self, function: Callable[P, Coroutine[Any, Any, R]], /) -> Handler[P, R]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> Handler[P, R]: ...


class Service:
    """Handlers without a key. Any number of their invocations run at once:

        shop = Service("Shop")

        @shop.handler
        async def buy(item: str) -> str: ...

    Calls have the types of the function: ``await buy("tea")``.
    """

    service_kind = SERVICE

    def __init__(self, name: str, *, elsewhere: bool = False, **options: Any) -> None:
        """``elsewhere``: another program serves it. Its handlers need only their signatures."""
        self.service_name = name
        self.handlers: dict[str, Handler[..., Any]] = {}
        self.service_options = make_options(ServiceOptions, options)
        self.documentation = ""
        if not elsewhere:
            declared.append(self)

    def __repr__(self) -> str:
        return f"<service {self.service_name}>"

    @overload
    def handler(self, function: Callable[P, Coroutine[Any, Any, R]], /) -> Handler[P, R]: ...
    @overload
    def handler(self, function: Callable[P, R], /) -> Handler[P, R]: ...
    @overload
    def handler(
        self, *, name: str | None = None, final: tuple[type[Exception], ...] = (), **options: Any
    ) -> _ServiceDecorator: ...
    def handler(self, function: Any = None, /, **options: Any) -> Any:  # type: ignore[misc]
        """Makes a function a handler of this service."""
        name, final = options.pop("name", None), options.pop("final", ())

        def make(made: Callable[..., Any]) -> Handler[..., Any]:
            handler: Handler[..., Any] = Handler(
                as_function(made),
                service=self,
                name=name,
                kind=None,
                final=final,
                options=make_options(HandlerOptions, options),
            )
            self.add_handler(handler)
            return handler

        return make if function is None else make(function)

    def add_handler(self, handler: Handler[..., Any]) -> None:
        """Adds a handler. It replaces one of the same name, which gives a warning."""
        known = self.handlers.get(handler.name)
        if known is not None and not hasattr(sys, "ps1"):  # interactive programs do so all the time
            places = [describe_function(each.function) for each in (known, handler)]
            if places[0] != places[1]:
                text = (
                    f"two handlers of {self.service_name} are named {handler.name}, at "
                    f"{places[0]} and {places[1]}, so the first is lost. Give one another name"
                )
                warnings.warn(text, RuntimeWarning, stacklevel=3)
        self.handlers[handler.name] = handler

    async def instance_for(
        self, invocation: Invocation, handler: Handler[..., Any]
    ) -> tuple[Any, ...]:
        return ()


class BoundHandler(Generic[P, R]):
    """A handler of one object. Within the object's own invocation, a call is a plain call."""

    def __init__(self, handler: Handler[P, R], instance: "Object") -> None:
        self._handler = handler
        self._instance = instance

    def __repr__(self) -> str:
        return f"<handler {self._handler.service_name}/{self._instance.key}/{self._handler.name}>"

    @property
    def __signature__(self) -> inspect.Signature:
        return self._handler.signature.signature

    @property
    def target(self) -> tuple[Handler[P, R], str | None]:
        """The handler, and the key of its object."""
        return self._handler, self._instance.key

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Call[R]:
        """Calls the handler. Await the call for its result."""
        if self._instance._states is not None:
            handler = self._handler
            if handler.is_async:
                return cast("Call[R]", handler.function(self._instance, *args, **kwargs))
            call = handler.run_plainly(current(), self._instance, *args, **kwargs)
            return cast("Call[R]", call)
        return self.using()(*args, **kwargs)

    def send(self, *args: P.args, **kwargs: P.kwargs) -> Sent[R]:
        """Starts the handler without waiting for it."""
        return self.using().send(*args, **kwargs)

    def continue_as_new(self, *args: P.args, **kwargs: P.kwargs) -> NoReturn:
        """Like ``perdure.continue_as_new``, with arguments that type checkers can verify."""
        check_is_running(*self.target)
        continue_as_new(*args, **kwargs)

    def using(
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
    ) -> CallOptions[P, R]:
        """Returns the handler with options for one call: see ``Handler.using``."""
        return CallOptions(
            self._handler,
            self._instance.key,
            delay=delay,
            headers=headers,
            idempotency_key=idempotency_key,
            scope=scope,
            limit_key=limit_key,
            labels=labels,
            deadline=deadline,
            unique=unique,
        )


class Method(Generic[S, P, R]):
    """A handler in the body of an ``Object`` or ``Workflow``."""

    def __init__(
        self, function: Callable[..., Any], is_shared: bool, options: dict[str, Any]
    ) -> None:
        self.function = function
        self.name = function.__name__
        self.owner: str | None = None
        self.declared: Handler[..., Any] | None = None  # without a key
        self.is_shared = is_shared
        self.options = options
        self.__doc__ = function.__doc__

    def __set_name__(self, owner: type[Any], name: str) -> None:
        self.name = name
        self.owner = owner.__name__

    @overload
    def __get__(self, instance: None, owner: type[S]) -> "Method[S, P, R]": ...
    @overload
    def __get__(self, instance: S, owner: type[S]) -> BoundHandler[P, R]: ...
    def __get__(self, instance: S | None, owner: type[S]) -> Any:
        if instance is None:
            return self
        return BoundHandler(owner.handlers[self.name], instance)

    if not TYPE_CHECKING:  # type checkers find this mistake themselves

        def __call__(self, *_: Any, **__: Any) -> NoReturn:
            _ = self.target

        @property
        def target(self) -> NoReturn:
            if self.owner is None:
                raise TypeError(
                    f"{self.name} has @handler, but is no method: write "
                    f'shop = Service("Shop"), and @shop.handler above {self.name}'
                )
            raise TypeError(
                f"{find_user_code()} calls {self.name} without an object: write "
                f'{self.owner}("key").{self.name}(...)'
            )


class _MethodDecorator(Protocol):
    @overload
    def __call__(
        self, function: Callable[Concatenate[S, P], Coroutine[Any, Any, R]], /
    ) -> Method[S, P, R]: ...
    @overload
    def __call__(self, function: Callable[Concatenate[S, P], R], /) -> Method[S, P, R]: ...


@overload
def handler(
    function: Callable[Concatenate[S, P], Coroutine[Any, Any, R]], /
) -> Method[S, P, R]: ...
@overload
def handler(function: Callable[Concatenate[S, P], R], /) -> Method[S, P, R]: ...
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
        return lambda made: Method(made, shared, options)
    return Method(function, shared, options)


class Object:
    """Something with a key and state. Its handlers run one at a time for each key.

        class Stock(Object):
            left = state(10)

            @handler
            async def reserve(self, count: int) -> int:
                self.left -= count
                return self.left

    ``Stock("tea")`` refers to the object with this key; it creates nothing.
    """

    service_name: ClassVar[str]
    service_kind: ClassVar[str] = OBJECT
    service_options: ClassVar[ServiceOptions]
    documentation: ClassVar[str]
    handlers: ClassVar[dict[str, Handler[..., Any]]]
    state_fields: ClassVar[dict[str, StateField[Any]]]
    key: str
    _states: States | StatesOfStep | None

    def __init_subclass__(
        cls, *, name: str | None = None, elsewhere: bool = False, **options: Any
    ) -> None:
        """``elsewhere``: another program serves it. Its handlers need only their signatures."""
        super().__init_subclass__()
        cls.service_name = name or cls.__name__
        cls.service_options = make_options(ServiceOptions, options)
        cls.documentation = inspect.cleandoc(cls.__dict__.get("__doc__") or "")
        members = {
            key: value for base in reversed(cls.__mro__) for key, value in vars(base).items()
        }
        cls.state_fields = {k: v for k, v in members.items() if isinstance(v, StateField)}
        cls.handlers = {}
        for key, member in members.items():
            if isinstance(member, Method):
                cls.handlers[key] = member.declared = cls._make_handler(key, member)
        check_members(cls, members, [each.name for each in cls.handlers.values()])
        if cls.handlers and not elsewhere:
            declared.append(cls)

    @classmethod
    def _make_handler(cls, key: str, method: Method[Any, ..., Any]) -> Handler[..., Any]:
        options = dict(method.options)
        return Handler(
            method.function,
            service=cls,
            name=options.pop("name", None) or key,
            kind=cls._kind_of(key, method),
            final=options.pop("final", ()),
            options=make_options(HandlerOptions, options),
            has_self=True,
        )

    @classmethod
    def _kind_of(cls, key: str, method: Method[Any, ..., Any]) -> str:
        return "SHARED" if method.is_shared else "EXCLUSIVE"

    def __init__(self, key: str) -> None:
        if not isinstance(key, str):
            raise TypeError(f"the key of {self.service_name} is text, not {type(key).__name__}")
        self._set_up(key, None)

    def _set_up(self, key: str, states: States | None) -> None:
        """``states``: only in the object's own invocation."""
        self._states = states
        vars(self)["key"] = key

    if not TYPE_CHECKING:  # type checkers find this mistake themselves

        def __setattr__(self, name: str, value: Any) -> None:
            check_settable(self, name)
            object.__setattr__(self, name, value)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.key!r})"

    def _copy_for_step(self) -> Self:
        """Returns the object as a step gets it."""
        if not isinstance(self._states, States):
            return self
        made = object.__new__(type(self))
        vars(made).update(copy_value(vars(self)), _states=StatesOfStep(self._states))
        return made

    @classmethod
    async def instance_for(cls, invocation: Invocation, handler: Handler[..., Any]) -> tuple[Self]:
        instance = cls.__new__(cls)
        states = States(invocation, is_writable=handler.kind != "SHARED")
        instance._set_up(invocation.start.key, states)
        await states.load(cls.state_fields.values())
        return (instance,)


class Workflow(Object):
    """A process that happens once per key: its handler ``run``. The others are shared.

        class Signup(Workflow):
            approved = promise(bool)

            @handler
            async def run(self, email: str) -> bool:
                return await self.approved

            @handler
            async def approve(self) -> None:
                await self.approved.resolve(True)

    ``Signup("ada").run`` starts it. A second call raises ``TerminalError`` with code 409.
    """

    service_kind = WORKFLOW

    @classmethod
    def _kind_of(cls, key: str, method: Method[Any, ..., Any]) -> str:
        return "WORKFLOW" if key == "run" else "SHARED"


declared: list[Any] = []
"""All services of this process, in the order of their declaration."""
