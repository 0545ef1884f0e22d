"""The interface of the adapters for database libraries, and the errors that refuse a step."""

import inspect
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from threading import Lock
from typing import TYPE_CHECKING, Any, NamedTuple

from perdure.sdk.errors import NeedsCorrection

if TYPE_CHECKING:
    from perdure.sdk.api.once.guard import Guard

TABLE = "perdure_steps"
_SHARED = (
    "another step is using its connection. Make `once` return a separate connection each time, "
    "for example from a pool"
)

_users: dict[int, "Database"] = {}
"""The adapters of running steps, by the ``id`` of their driver's connection."""
_users_lock = Lock()


class Refused(NeedsCorrection):
    """A step can't commit exactly once. The message gives the reason and the remedy."""

    def __init__(self, step: str, reason: str) -> None:
        super().__init__(
            f"step {step} can't commit exactly once: {reason}. Then resume the invocation"
        )


class Result(NamedTuple):
    """The rows that a statement has returned, and the number of rows that it has changed."""

    rows: list[Any]
    changed: int


class Database:
    """One transaction on a connection of the user.

    Methods that use the connection may return an awaitable, so call them through ``run``.

    Attributes:
        name: The name of the step.
        is_step: Whether a handler has called the step, which must then commit by itself. Otherwise
            the transaction may be nested in a block of its caller, as in a test or a migration.
        arguments: What the function receives before its own arguments.
        connection: The library's object that the step's statements run on.
        dialect: ``postgresql``, ``mysql`` or ``sqlite``. It is known after ``begin``.
        can_nest: Whether a step that is called inside another one joins its transaction.
    """

    arguments: tuple[Any, ...] = ()
    connection: Any = None
    dialect = ""
    can_nest = False
    _claimed: Any = None

    def __init__(self, opened: Any, name: str, is_step: bool) -> None:
        self.name = name
        self.is_step = is_step

    async def run(self, method: Callable[..., Any], *arguments: Any) -> Any:
        return await resolve(method(*arguments))

    def begin(self) -> Any:
        """Begins a transaction, or takes over the one that the opener has begun.

        Raises:
            Refused: the connection can't have a transaction that the step controls.
        """
        raise NotImplementedError

    def execute(self, statement: str, *values: Any) -> Any:
        """Runs a statement with a ``{}`` for each value, and returns a ``Result``."""
        raise NotImplementedError

    def watch(self, guard: "Guard") -> AbstractContextManager[object]:
        """Returns a context that shows statements to the guard, unless global hooks do that."""
        return nullcontext()

    def is_open(self) -> bool:
        """Returns False if the library knows that the transaction can no longer commit."""
        raise NotImplementedError

    def flush(self, id: str) -> Any:
        """Writes what the library has buffered. ``id`` identifies the step's row."""

    def commit(self) -> Any:
        raise NotImplementedError

    def end(self) -> Any:
        """Rolls back what isn't committed. It is also called if ``begin`` has failed."""
        raise NotImplementedError

    def complete(self, id: str) -> list[str]:
        """Does the work that follows a commit. Returns a description of each unsent task."""
        return []

    def claim(self, connection: Any) -> None:
        """Reserves the driver's connection, so that no step commits a part of another one."""
        if self.is_step:
            with _users_lock:
                user = _users.get(id(connection))
                if user is not None and user.needs_connection():
                    raise Refused(self.name, _SHARED)
                _users[id(connection)] = self
        self._claimed = connection

    def needs_connection(self) -> bool:
        """Returns False if the library may already have returned the connection to its pool."""
        return True

    def release(self) -> None:
        with _users_lock:
            if _users.get(id(self._claimed)) is self:
                del _users[id(self._claimed)]
        self._claimed = None


async def resolve(value: Any) -> Any:
    return await value if inspect.isawaitable(value) else value


def fill(statement: str, placeholder: str, values: tuple[Any, ...]) -> str:
    """Replaces each ``{}`` with the driver's placeholder."""
    return statement.format(*[placeholder] * len(values)) if values else statement
