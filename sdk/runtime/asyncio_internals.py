"""Everything that the SDK knows about asyncio's private implementation.

Sagas and suspension need to know what a task is awaiting, what awaits a future, and why a task is
being cancelled. asyncio has no API for that, so this module reads its private attributes, closures
and stack frames. A function's name counts only if it belongs to the expected package.

A Python release may change any of this. ``tests/sdk/runtime/test_asyncio_internals.py`` checks each
assumption against plain asyncio, and ``tests/repository/test_tidy.py`` rejects the private names
elsewhere.
"""

import asyncio
import sys
from collections.abc import Callable, Sequence
from contextvars import Context, copy_context
from functools import cache, wraps
from types import FrameType
from typing import Any, NamedTuple, NoReturn

TIMEOUT_PACKAGES = ("anyio", "async_timeout", "asyncio")
"""The packages whose timeouts use the loop's timers."""

CALLBACK_RUNNER = asyncio.Handle._run.__code__
"""The code that calls every callback. The stack frames beyond it belong to the event loop."""

_Future = asyncio.Future[Any]
_TASKS = asyncio.gather.__code__.co_filename
_SHIELD = asyncio.shield.__code__
_SLEEP = asyncio.sleep.__code__
_GROUP_PACKAGES = ("anyio", "asyncio")
_GROUP_EXITS = ("__aexit__", "_aexit")
_GROUP_CALLBACKS = ("_on_task_done", "task_done")
_SHIELD_CALLBACKS = ("_log_on_exception", "_outer_done_callback")
_RELAYS = ("gather.", "_wait.", "shield.")
# anyio repeats a cancellation in a busy loop until the task gives in, so it can't be deferred.
_TIMEOUTS = ("_on_timeout", "_deliver_cancellation")


# --- Why a task is cancelled ----------------------------------------------------------------------


class CancelOrigin(NamedTuple):
    """The cause of one call of ``Task.cancel``."""

    is_timeout: bool = False
    # The task's own timeout or task group is only ending a block, after which the task continues.
    is_local: bool = False
    group: Any = None  # the task group that is cancelling its children or its own task
    failed_child: Any = None  # set only in the latter case
    error: BaseException | None = None  # what the group is reacting to
    # From Python 3.13 on, a failed group renews any cancellation that its own task has received.
    is_renewal: bool = False
    is_group_cancel: bool = False  # ``TaskGroup.cancel`` is ending the group's block

    def is_obsolete(self, task: asyncio.Task[Any]) -> bool:
        """Returns whether the task has left the block that this cancellation was meant to end."""
        if self.is_renewal:
            return not task.cancelling()
        return self.is_local and self.group is not None and bool(self.group._exiting)

    def spares(self, task: object) -> bool:
        """Returns whether a task is only waiting for the group, and will receive its error."""
        return task is self.group._parent_task and bool(self.group._exiting)


EXPLICIT = CancelOrigin()
"""The origin of an ordinary call of ``Task.cancel``."""


def find_origin(
    task: asyncio.Task[Any], frame: FrameType, *, trusts_names: bool = False
) -> CancelOrigin:
    """Returns the cause of a cancellation. ``frame`` is the caller of ``task.cancel``.

    A timeout may interrupt a saga's compensations, but a sibling's failure may not. asyncio calls
    ``Task.cancel`` without arguments in both cases, so only the call stack tells them apart.

    This never raises, because the task would then miss its cancellation. An unfamiliar caller is
    ``EXPLICIT``, which lets compensations finish. With ``trusts_names``, a function of any package
    is recognized by its name, as the journals of release 0.8.0 require.
    """
    is_direct = True
    # Tasks and ``gather`` forward a cancellation to whatever they are awaiting.
    while frame.f_code.co_name in ("cancel", "cancel_now") and frame.f_back is not None:
        owner = frame.f_locals.get("self")
        if not (trusts_names or issubclass(type(owner), asyncio.Future)):
            break
        is_direct = is_direct and owner is task
        frame = frame.f_back
    package = package_of(frame)
    if frame.f_code.co_name in _TIMEOUTS and (trusts_names or package in TIMEOUT_PACKAGES):
        return CancelOrigin(is_timeout=True, is_local=is_direct)
    return _find_asyncio_origin(task, frame, is_direct) if package == "asyncio" else EXPLICIT


def _find_asyncio_origin(
    task: asyncio.Task[Any], frame: FrameType, is_direct: bool
) -> CancelOrigin:
    name, group, caller = frame.f_code.co_name, group_of(frame), frame.f_back or frame
    if group is not None:
        if name == "_on_task_done" and is_direct:
            child, error = frame.f_locals.get("task"), frame.f_locals.get("exc")
            return CancelOrigin(is_local=True, group=group, failed_child=child, error=error)
        if name == "cancel" and is_direct:  # from Python 3.15 on
            return CancelOrigin(is_local=True, group=group, is_group_cancel=True)
        if name == "cancel" or (name == "_abort" and caller.f_code.co_name == "cancel"):
            return EXPLICIT
    running = asyncio.current_task(task.get_loop())
    if running is task:
        return CancelOrigin(is_local=True, is_renewal=True)
    if name == "_cancel_and_wait":  # ``wait_for``, before Python 3.12
        waiter = caller.f_locals.get("waiter")
        if not (isinstance(waiter, asyncio.Future) and waiter.cancelled()):
            return CancelOrigin(is_timeout=True)
    # A task group or ``wait_for`` may be passing on the timeout of the task that it runs in.
    is_timeout = getattr(running, "is_timed_out", False)
    if group is not None and name == "_abort":
        return CancelOrigin(is_timeout, group=group, error=caller.f_locals.get("exc"))
    return CancelOrigin(is_timeout)


# --- Tasks and futures ----------------------------------------------------------------------------


def error_of(future: _Future) -> BaseException | None:
    """Returns the exception that a future has failed with, without marking it as retrieved."""
    return future._exception


def has_unseen_error(future: _Future) -> bool:
    """Returns whether a future has failed, and nothing has retrieved its exception."""
    return future._log_traceback


def waiter_of(task: object) -> _Future | None:
    """Returns the future that a task is awaiting. Returns None for anything but a waiting task."""
    return task._fut_waiter if isinstance(task, asyncio.Task) else None  # type: ignore[attr-defined]


def is_asleep(task: asyncio.Task[Any]) -> bool:
    """Returns whether a task is waiting in ``asyncio.sleep``."""
    coroutine: Any = task.get_coro()
    while hasattr(inner := getattr(coroutine, "cr_await", None), "cr_code"):
        coroutine = inner
    return getattr(coroutine, "cr_code", None) is _SLEEP


def has_pending_cancel(task: asyncio.Task[Any] | None) -> bool:
    """Returns whether a task's next ``await`` will raise ``CancelledError``."""
    return task is not None and task._must_cancel  # type: ignore[attr-defined]


def children_of(future: object) -> Sequence[_Future]:
    """Returns the operands of a ``gather``, or nothing for any other future."""
    return getattr(future, "_children", ())


def add_mixin(future: _Future, mixin: type, class_name: str = "") -> None:
    """Changes the class of an existing future, so that a mixin overrides its methods."""
    kind: type = type(future)
    future.__class__ = _mix(mixin, kind, class_name)


@cache
def _mix(mixin: type, kind: type, name: str) -> type:
    return type(name or kind.__name__, (mixin, kind), {})


def make_failed(task: asyncio.Task[Any], error: Exception) -> None:
    """Makes a finished task appear to have failed, because asyncio can't change its outcome."""
    add_mixin(task, _Failed)
    task._exception = error  # type: ignore[misc]


class _Failed:
    __slots__ = ()
    _exception = Exception()  # hides the read-only attribute, so that each task can set its own

    def cancelled(self) -> bool:
        return False

    def exception(self) -> Exception:
        return self._exception

    def result(self) -> NoReturn:
        raise self._exception


# --- Done callbacks -------------------------------------------------------------------------------


def has_callbacks(future: _Future) -> bool:
    return bool(future._callbacks)


def callbacks_of(future: _Future) -> list[Any]:
    """Returns a future's done callbacks, except those that maintain asyncio's call graph.

    Those exist from Python 3.14 on. Their number varies, so they are recognized by name.
    """
    callbacks = []
    for callback, _ in future._callbacks or ():
        function = getattr(callback, "func", callback)
        is_for_graph = "awaited_by" in getattr(function, "__name__", "")
        if not (is_for_graph and _home_of(function) in ("asyncio", "_asyncio")):
            callbacks.append(callback)
    return callbacks


def task_of(callback: object) -> asyncio.Task[Any] | None:
    """Returns the task that a callback resumes, if any."""
    owner = getattr(callback, "__self__", None)
    return owner if isinstance(owner, asyncio.Task) else None


def outer_of(callback: Any) -> _Future | None:
    """Returns the outer future of the ``gather`` or ``shield`` that added a callback, if any."""
    code = getattr(callback, "__code__", None)
    if code is None or code.co_filename != _TASKS or "outer" not in code.co_freevars:
        return None
    outer: _Future = _read_cell(callback, "outer")
    return outer


def dependent_of(callback: Any) -> object:
    """Returns the task or future that can't succeed until a callback has run, if any."""
    if (task := task_of(callback)) is not None:
        return task
    function = getattr(callback, "func", callback)
    code = getattr(function, "__code__", None)
    if code is None:
        return None
    if code.co_name in _GROUP_CALLBACKS and _home_of(function) in _GROUP_PACKAGES:
        is_closure = "self" in code.co_freevars
        group = _read_cell(function, "self") if is_closure else getattr(function, "__self__", None)
        return getattr(group, "_on_completed_fut", None)  # set when the group's block exits
    if code.co_filename != _TASKS:
        return None
    if code.co_name == "_release_waiter":  # ``wait_for``, before Python 3.12
        return callback.args[0]
    if "return_when" in code.co_freevars:  # ``wait``
        is_race = _read_cell(function, "return_when") == asyncio.FIRST_COMPLETED
        return None if is_race else _read_cell(function, "waiter")
    return outer_of(callback)


def is_shield_bookkeeping(callback: object) -> bool:
    """Returns whether ``shield`` has added a callback that passes no result on."""
    name = getattr(callback, "__name__", "")
    return name in _SHIELD_CALLBACKS and _home_of(callback) == "asyncio"


def is_idle_iterator(callback: Any) -> bool:
    """Returns whether a callback belongs to an ``as_completed`` whose next result isn't awaited.

    Unlike ``asyncio.wait``, it leaves its callbacks in place when the caller stops iterating.
    """
    queue = _queue_of(callback)
    return queue is not None and not queue._getters


def listeners_of(callback: Any) -> list[_Future]:
    """Returns the tasks and futures that a callback may wake, even as one side of a race."""
    if (queue := _queue_of(callback)) is not None:
        return [*queue._getters]
    code = getattr(callback, "__code__", None)
    is_wait = code is not None and code.co_filename == _TASKS and "return_when" in code.co_freevars
    listener = _read_cell(callback, "waiter") if is_wait else dependent_of(callback)
    return [listener] if isinstance(listener, asyncio.Future) else []


def _queue_of(callback: Any) -> Any:
    """Returns the queue of results of the ``as_completed`` that added a callback, if any."""
    code = getattr(callback, "__code__", None)
    if code is None or code.co_filename != _TASKS:
        return None
    if code.co_name == "_handle_completion":  # from Python 3.13 on
        return callback.__self__._done
    return _read_cell(callback, "done") if code.co_qualname.startswith("as_completed.") else None


def _read_cell(function: Any, name: str) -> Any:
    return function.__closure__[function.__code__.co_freevars.index(name)].cell_contents


def _home_of(function: object) -> str:
    """Returns the top-level package that defines a function."""
    return str(getattr(function, "__module__", "")).partition(".")[0]


# --- Locks, events and queues ---------------------------------------------------------------------


def observe_primitives(
    on_creation: Callable[[object], None], on_wait: Callable[[object, FrameType], None]
) -> None:
    """Patches asyncio's synchronization primitives and queues to call two functions.

    ``on_wait`` receives the primitive and the frame of its method. It is called only if that method
    has to wait, because a primitive doesn't look up its event loop otherwise.
    """
    mixin: Any = vars(asyncio)["mixins"]._LoopBoundMixin
    get_loop = mixin._get_loop

    def get_loop_observed(primitive: object) -> Any:
        on_wait(primitive, sys._getframe(1))
        return get_loop(primitive)

    def observe(initialize: Callable[..., None]) -> Callable[..., None]:
        @wraps(initialize)
        def initialize_observed(self: object, /, *args: Any, **kwargs: Any) -> None:
            initialize(self, *args, **kwargs)
            on_creation(self)

        return initialize_observed

    mixin._get_loop = get_loop_observed
    for kind in mixin.__subclasses__():
        kind.__init__ = observe(kind.__init__)


def find_primitive_caller(frame: FrameType) -> tuple[object, FrameType | None]:
    """Returns the outermost primitive that a frame is working for, and the frame that awaits it.

    For example, ``Queue.join`` waits for an internal event. There is no awaiting frame if the
    primitive's method runs as a task.
    """
    primitive = None
    while package_of(frame) in ("asyncio", "contextlib"):
        if frame.f_code is CALLBACK_RUNNER or frame.f_back is None:
            return primitive, None
        if frame.f_globals["__name__"] in ("asyncio.locks", "asyncio.queues"):
            primitive = frame.f_locals["self"]
        frame = frame.f_back
    return primitive, frame


# --- Handles --------------------------------------------------------------------------------------


class LightHandle(asyncio.Handle):
    """An ``asyncio.Handle`` that skips the debugging setup, to speed up ``call_soon``."""

    __slots__ = ()

    def __init__(
        self,
        callback: Callable[..., object],
        args: tuple[Any, ...],
        loop: asyncio.AbstractEventLoop,
        context: Context | None,
    ) -> None:
        self._context = copy_context() if context is None else context
        self._loop = loop
        self._callback = callback
        self._args = args
        self._cancelled = False
        self._repr = self._source_traceback = None


def run_handle(handle: asyncio.Handle) -> None:
    """Runs a handle's callback, unless the handle has been cancelled."""
    if not handle._cancelled:
        handle._run()


def scheduled_task_of(handle: Any) -> asyncio.Task[Any] | None:
    """Returns the task that a handle is going to run, if any."""
    return task_of(handle._callback)


def is_relay(handle: Any) -> bool:
    """Returns whether a handle only passes a result on to a ``gather``, ``wait`` or ``shield``."""
    code = getattr(handle._callback, "__code__", None)
    return code is not None and code.co_filename == _TASKS and code.co_qualname.startswith(_RELAYS)


def sleeper_of(timer: Any) -> object:
    """Returns the future behind an ``asyncio.sleep`` timer, or None for any other timer."""
    is_sleep = timer._callback is asyncio.futures._set_result_unless_cancelled  # type: ignore[attr-defined]
    return timer._args[0] if is_sleep else None


# --- Stack frames ---------------------------------------------------------------------------------


def package_of(frame: FrameType) -> str:
    """Returns the top-level package whose code a frame is running."""
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def group_of(frame: FrameType) -> asyncio.TaskGroup | None:
    """Returns the ``asyncio.TaskGroup`` whose method a frame is running, if any."""
    is_method = frame.f_globals.get("__name__") == "asyncio.taskgroups"
    return frame.f_locals.get("self") if is_method else None


def is_group_exit(creator: FrameType) -> bool:
    """Returns whether the caller of ``create_future`` is a task group that awaits its tasks."""
    return creator.f_code.co_name in _GROUP_EXITS and package_of(creator) in _GROUP_PACKAGES


def shielded_by(creator: FrameType) -> _Future | None:
    """Returns the protected future if the caller of ``create_future`` is ``shield``."""
    return creator.f_locals["inner"] if creator.f_code is _SHIELD else None


def gather_of(creator: FrameType) -> _Future | None:
    """Returns the new future if the caller of ``get_debug`` is constructing it for ``gather``."""
    code = creator.f_code
    is_gather = code.co_qualname == "_GatheringFuture.__init__" and code.co_filename == _TASKS
    return creator.f_locals["self"] if is_gather else None


def operands_of(frame: FrameType) -> list[_Future]:
    """Returns the futures that a frame of ``wait`` or ``wait_for`` is suspended on, if any."""
    name = frame.f_code.co_name if frame.f_code.co_filename == _TASKS else ""
    if name == "_wait":
        return [*frame.f_locals.get("fs", ())]
    operand = frame.f_locals.get("fut") if name == "wait_for" else None
    return [] if operand is None else [operand]
