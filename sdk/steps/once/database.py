"""The interface between ``once`` steps and database libraries."""

import inspect
import re
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from threading import Lock
from typing import TYPE_CHECKING, Any, NamedTuple

from perdure.sdk.errors import NeedsCorrection

if TYPE_CHECKING:
    from perdure.sdk.steps.once.guard import Guard

TABLE = "perdure_steps"
_SHARED = (
    "another step is using its connection. Make `once` return a separate connection each time, "
    "for example from a pool"
)

_users: dict[int, "Database"] = {}
"""Maps the ``id()`` of each reserved driver connection to the adapter that is using it."""
_users_lock = Lock()


def format_name(step: str, installation: str, digest: str) -> str:
    """Returns the ``name`` of a step's row, which also identifies its cluster and its work."""
    return f"{step} [{installation}/{digest}]"


def parse_name(name: str) -> tuple[str, str]:
    """Returns the installation and the digest in a row's ``name``. Either is empty if unknown."""
    tag = re.search(r" \[([0-9a-f]*)/([0-9a-f]*)\]$", name)
    return (tag[1], tag[2]) if tag else ("", "")


class Refused(NeedsCorrection):
    """Raised when a ``once`` step can't be guaranteed to commit exactly once.

    This error pauses the invocation. The message explains the problem and the fix.
    """

    def __init__(self, step: str, reason: str) -> None:
        super().__init__(
            f"step {step} can't commit exactly once: {reason}. Then resume the invocation"
        )


class Result(NamedTuple):
    """The rows that a statement returned, and the number of rows that it changed."""

    rows: list[Any]
    changed: int


class Database:
    """An adapter that manages one transaction on a user-supplied connection.

    Methods that use the connection may return an awaitable, so call them through ``self.run``.

    Attributes:
        name: The name of the step.
        is_step: True if a handler called the step, in which case the commit must be real. A direct
            call, as in a test or a migration, may be nested in the caller's transaction.
        arguments: The leading arguments to pass to the step's function.
        connection: The library's connection object, on which the step's statements run.
        dialect: ``postgresql``, ``mysql`` or ``sqlite``. Only valid after ``begin``.
        can_nest: Whether a nested step joins the outer step's transaction.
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
        """Begins a transaction, or takes over one that was begun when the connection was opened.

        Raises:
            Refused: The step can't control transactions on this connection.
        """
        raise NotImplementedError

    def execute(self, statement: str, *values: Any) -> Any:
        """Runs a SQL statement with ``{}`` placeholders for ``values``. Returns a ``Result``."""
        raise NotImplementedError

    def watch(self, guard: "Guard") -> AbstractContextManager[object]:
        """Returns a context manager that passes each SQL statement to the guard for checking.

        Adapters that use global hooks don't need to override this.
        """
        return nullcontext()

    def is_open(self) -> bool:
        """Returns whether the transaction can still commit, as far as the library can tell."""
        raise NotImplementedError

    def flush(self, id: str, name: str) -> Any:
        """Writes the library's buffered changes just before the step commits.

        ``id`` and ``name`` are those of the step's row in the ``perdure_steps`` table.
        """

    def commit(self) -> Any:
        raise NotImplementedError

    def end(self) -> Any:
        """Rolls back any uncommitted work. This is called even if ``begin`` failed."""
        raise NotImplementedError

    def complete(self, id: str) -> list[str]:
        """Runs the work that was deferred until the commit, such as sending Django tasks.

        ``id`` identifies the step's row in the ``perdure_steps`` table. Returns a description of
        each task that couldn't be sent.
        """
        return []

    def claim(self, connection: Any) -> None:
        """Reserves a driver connection for this step.

        Raises ``Refused`` if another step is using the connection, because either step could then
        commit the other's unfinished work. A step called outside a handler reserves nothing.
        """
        if self.is_step:
            with _users_lock:
                user = _users.get(id(connection))
                if user is not None and user.needs_connection():
                    raise Refused(self.name, _SHARED)
                _users[id(connection)] = self
        self._claimed = connection

    def needs_connection(self) -> bool:
        """Returns whether this step still needs its reserved connection.

        Subclasses return False as soon as the connection may be back in the connection pool.
        """
        return True

    def release(self) -> None:
        with _users_lock:
            if _users.get(id(self._claimed)) is self:
                del _users[id(self._claimed)]
        self._claimed = None


async def resolve(value: Any) -> Any:
    return await value if inspect.isawaitable(value) else value


def fill(statement: str, placeholder: str, values: tuple[Any, ...]) -> str:
    """Replaces each ``{}`` in a SQL statement with the driver's placeholder, such as ``%s``."""
    return statement.format(*[placeholder] * len(values)) if values else statement
