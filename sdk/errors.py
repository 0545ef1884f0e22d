"""Exceptions of handlers, steps and clients.

A ``TerminalError`` is a result: it ends the invocation, and its caller gets it. Everything else is
a fault: the server tries the invocation again, with what it has recorded.
"""

from typing import Any, ClassVar, NamedTuple, Protocol, get_origin, get_type_hints

from perdure.sdk.options import Duration, to_seconds

COMMON_ATTRIBUTES = ("message", "code", "metadata")


class Failure(NamedTuple):
    """A terminal error in the form that the server stores. Metadata needs protocol version 6."""

    code: int
    message: str
    metadata: dict[str, str]


class TerminalError(Exception):
    """Ends an invocation with a failure that its caller gets.

    A subclass may set a default ``code``, and annotate fields. Callers get an instance of the same
    class, if their program has it:

        class SoldOut(TerminalError, code=409):
            left: int

        raise SoldOut("no more tea", left=0)
    """

    message: str  # without a default here, which dataclasses would inherit
    code: int
    metadata: dict[str, str]
    _classes: ClassVar[dict[str, dict[str, type["TerminalError"]]]] = {}  # by name and module
    _default_code: ClassVar[int] = 500
    _fields: ClassVar[dict[str, Any]] = {}

    def __init_subclass__(cls, *, code: int | None = None, **options: Any) -> None:
        super().__init_subclass__(**options)
        default = vars(cls).get("code", code)
        if isinstance(default, int):
            cls._default_code = default
        hints = get_type_hints(cls, include_extras=False) if cls.__annotations__ else {}
        own = {
            name: hint
            for name, hint in hints.items()
            if name in cls.__annotations__
            and name not in COMMON_ATTRIBUTES
            and get_origin(hint) != ClassVar
        }
        cls._fields = {**cls._fields, **own}
        for name in (cls.__name__, cls.__qualname__):  # earlier versions sent the first one
            TerminalError._classes.setdefault(name, {})[cls.__module__] = cls

    def __getattr__(self, name: str) -> Any:
        """Returns what ``__init__`` would have set, which dataclasses and others never call."""
        if name not in COMMON_ATTRIBUTES:
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        if name == "metadata":
            self._set({name: {}})
            return vars(self)[name]
        return "" if name == "message" else self._default_code

    def __init__(self, message: str = "", *, code: int | None = None, **fields: Any) -> None:
        is_complete = self._has_own_init() or all(
            name in fields or hasattr(self, name) for name in self._fields
        )
        if not is_complete or not fields.keys() <= self._fields.keys():
            wanted = ", ".join(self._fields) or "no fields"
            raise TypeError(f"{type(self).__name__} takes {wanted}, not {', '.join(fields)}")
        if not isinstance(code, int | None):
            raise TypeError(f"code is an HTTP status such as 409, not {code!r}")
        message = message or self.message
        super().__init__(message)
        given = {"message": message, "code": self._default_code if code is None else code}
        self._set(given | fields)

    @classmethod
    def _has_own_init(cls) -> bool:
        return cls.__init__ is not TerminalError.__init__

    def __reduce__(self) -> tuple[Any, ...]:
        return _restore, (type(self), self.args, self._state())

    def _set(self, state: dict[str, Any]) -> None:
        for name, value in state.items():
            if isinstance(getattr(type(self), name, None), property):
                vars(self)[name] = value  # the property has priority
            else:
                object.__setattr__(self, name, value)  # also if it is a frozen dataclass

    def _state(self) -> dict[str, Any]:
        slots = [name for kind in type(self).__mro__ for name in _slots_of(kind)]
        return {name: getattr(self, name) for name in slots if hasattr(self, name)} | vars(self)


class StepFailed(TerminalError):
    """A step failed, and is not tried again. Ends the invocation unless the handler catches it."""


class DeadlineExceeded(TerminalError, code=409):
    """The invocation that you called was cancelled, because its deadline passed."""


results: tuple[type[Exception], ...] = ()
"""Exceptions of libraries that end an invocation as a ``TerminalError`` does.

They follow from what was recorded, so a retry would only repeat them.
"""


class _Pool(Protocol):
    @property
    def pattern(self) -> str: ...


class RetryLater(Exception):
    """Retries a step or a handler after a given delay, for example after an HTTP 429.

    Args:
        seconds: The delay before the next attempt.
        message: The reason, which operators see.
        hold: One of the handler's pools, or its name. No invocation starts in that pool during
            the delay, or for an hour if the delay is longer.
    """

    hold = ""

    def __init__(
        self,
        seconds: Duration,
        message: str = "the handler asked for a later retry",
        *,
        hold: _Pool | str = "",
    ) -> None:
        super().__init__(message)
        self.seconds = to_seconds("seconds", seconds)
        if hold:
            self.hold = "@" + hold.removeprefix("@") if isinstance(hold, str) else hold.pattern

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.seconds, *self.args), {"hold": self.hold}


class PauseForPeople(Exception):
    """Ends this attempt, and pauses the invocation until an operator resumes it."""


class NeedsCorrection(PauseForPeople):
    """Pauses an invocation that no retry can get further. Waiting clients get an error."""


class UndecodablePayload(NeedsCorrection):
    """The payload codec can't decode a value, for example because its key is missing.

    Clients raise this. In a worker it pauses the invocation, and the handler can't catch it. Its
    message is stored unencrypted.
    """


class InvocationPaused(RuntimeError):
    """The handler that a client waits for can't go on until people correct and resume it.

    ``id``: its invocation, which keeps what it has done. Its result can be fetched later.
    """

    def __init__(self, message: str, id: str = "") -> None:
        super().__init__(message)
        self.id = id

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (*self.args, self.id)


class AccessRefused(TerminalError):
    """The server refuses the request of a client: its key or token is missing or unknown (``code``
    401), or lacks the right for this (403). The handler hasn't run."""


class Unreachable(ConnectionError):
    """No server responded to a client. The call may have been accepted all the same."""


class OutsideStep(RuntimeError):
    """A handler attempted I/O or another side effect outside of a step."""


class OutsideHandler(RuntimeError, AttributeError):
    """Something that only works in a handler was used elsewhere.

    For ``hasattr``, debuggers and tab completion, state of another object isn't there.
    """


class JournalMismatch(BaseException):
    """The code no longer does what the invocation has recorded. No handler should catch this."""


class AttemptOver(BaseException):
    """The attempt ended while this task waited. It unwinds, and can do nothing durable."""


def text_of(error: BaseException) -> str:
    """Returns the text of an error, also if its class can't say it."""
    try:
        return str(error)
    except Exception as wrong:  # bulkhead: users' classes have code
        return f"(no text, because its __str__ raises {type(wrong).__name__})"


def _restore(
    kind: type[TerminalError], args: tuple[Any, ...], state: dict[str, Any]
) -> TerminalError:
    """Rebuilds an error without calling its ``__init__``. Pickles refer to this by name."""
    error = kind.__new__(kind, *args)
    error._set(state)
    return error


def _slots_of(kind: type[Any]) -> tuple[str, ...]:
    slots = vars(kind).get("__slots__", ())
    return (slots,) if isinstance(slots, str) else tuple(slots)
