"""Commits a step's database writes and its result in a single transaction.

Each attempt starts by inserting a row for the step into the ``perdure_steps`` table. The primary
key blocks any concurrent attempt, even in another process, until the transaction ends.

After an error, the row is looked up to find out whether the step has committed. The exception alone
isn't enough, because drivers use different exception classes and an error can follow a successful
commit.
"""

import inspect
import logging
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from functools import partial, wraps
from typing import Any, NamedTuple

import msgspec

from perdure.core.limits import STEP_WAIT_MS
from perdure.sdk.errors import NeedsCorrection, RetryLater
from perdure.sdk.retries import TRIES_OF_MISTAKES, UNTIL_IT_WORKS
from perdure.sdk.steps.current_step import running_step
from perdure.sdk.steps.once.database import TABLE, Database, Refused, format_name, parse_name
from perdure.sdk.steps.once.guard import Guard, TransactionLost
from perdure.sdk.steps.once.opening import Connect, Opener, run_blocking, transact

_INSERT = f"insert into {TABLE} (id, name) values ({{}}, {{}})"
_FINISH = f"update {TABLE} set result = {{}} where id = {{}} and result is null"
_FIND = f"select result, name from {TABLE} where id = {{}}"
_NO_TABLE = ("no such table", "does not exist", "doesn't exist")
_log = logging.getLogger("perdure.handlers")

Call = Callable[[Database], Awaitable[Any]]


class Record(msgspec.Struct):
    """The bookkeeping for one attempt of a ``once`` step.

    It identifies the step's row in the ``perdure_steps`` table, and tracks whether the step may
    already have committed.
    """

    id: str
    name: str
    # Serializes a result in the form that the server records.
    encode: Callable[[Any], bytes]
    # Raises if the step has been cancelled. Once it returns, a timeout can't fail the step.
    begin_commit: Callable[[], None]
    # Whether this or an earlier attempt may have committed. While this is true, the handler must
    # not be told that the step has failed.
    may_be_committed: bool = True
    # True once the step's function has used this record. A test's stub never does.
    is_used: bool = False
    installation: str = ""
    # Returns the digest of the step's work as a JSON string. Releases before 0.8.0 recorded none.
    read_digest: Callable[[], bytes] | None = None


class Recorded(NamedTuple):
    """The encoded result of a step whose transaction is committed."""

    content: bytes


class TasksUnsent(RetryLater):
    """Raised when a step has committed but couldn't send all of its enqueued tasks.

    The next attempt only sends the remaining tasks. This error never fails the step, even on the
    last attempt.
    """


current_record: ContextVar[Record | None] = ContextVar("current_record", default=None)
"""The record of the running ``once`` step, or None if it was called outside a handler."""


def in_transaction(function: Callable[..., Any], connect: Connect) -> Callable[..., Any]:
    """Wraps a ``once`` step's function in a database transaction.

    The wrapper calls ``connect`` to open a session or connection, which becomes the function's
    first argument (except with Django). The transaction commits when the function returns.

    If a handler called the step, the wrapper also stores the encoded result in the
    ``perdure_steps`` table, and returns a ``Recorded`` instead of the plain result.
    """
    name, is_async = getattr(function, "__name__", ""), inspect.iscoroutinefunction(function)
    at = 1 if _is_method(function) else 0  # the connection follows `self`

    @wraps(function)
    async def run_async(*args: Any, **kwargs: Any) -> Any:
        async def call(database: Database) -> Any:
            result = function(*args[:at], *database.arguments, *args[at:], **kwargs)
            return await result if is_async else result

        record = current_record.get()
        if record is None:
            opener = Opener(connect, name, is_async)
            return await opener.use(lambda db: transact(db, partial(call, db), commit=True))
        current_record.set(None)  # nested steps don't get a row
        record.is_used = True
        opener = Opener(connect, record.name, is_async, is_step=True)
        return await _Attempt(opener, record, call).run()

    @wraps(function)
    def run(*args: Any, **kwargs: Any) -> Any:
        return run_blocking(run_async(*args, **kwargs))

    return run_async if is_async else run


def _is_method(function: Callable[..., Any]) -> bool:
    return next(iter(inspect.signature(function).parameters), "") in ("self", "cls")


class _Attempt:
    """One attempt to run a ``once`` step and commit its transaction.

    If an earlier attempt has already committed, its stored result is used instead.
    """

    def __init__(self, opener: Opener, record: Record, call: Call) -> None:
        self._opener = opener
        self._record = record
        self._call = call
        self._has_connected = self._has_inserted = self._has_begun_commit = False
        self._unsent = list[str]()
        read = record.read_digest
        self._digest = msgspec.json.decode(read(), type=str) if read else ""
        self._row_name = format_name(record.name, record.installation, self._digest)
        self._is_id_taken = False  # by different work, which ran before a restore

    async def run(self) -> Recorded:
        try:
            content = await self._opener.use(self._commit)
        except Exception as error:  # bulkhead: the row decides whether the step has failed
            found = await self._recover() if self._has_connected else None
            if self._is_id_taken:
                self._record.id += f"/{self._digest}"
                return await _Attempt(self._opener, self._record, self._call).run()
            if found is None:
                self._explain(error)
                raise
            if self._has_begun_commit:
                _log.error(
                    "step %s has committed, so this error is ignored",
                    self._record.name,
                    exc_info=error,
                )
            content = found
        if self._unsent:
            step = running_step.get()
            raise TasksUnsent(
                UNTIL_IT_WORKS.delay(step.attempt if step else 1),
                f"it has committed, but couldn't send task {', '.join(self._unsent)}",
            )
        return Recorded(content)

    async def _commit(self, database: Database) -> bytes:
        self._has_connected = True
        content = await transact(database, partial(self._write, database), commit=True)
        self._unsent = database.complete(self._record.id)
        return content

    async def _write(self, database: Database) -> bytes:
        record, guard = self._record, Guard(database)
        with guard.watching():
            await database.run(database.execute, _INSERT, record.id, self._row_name)
            # The insert succeeded, so no earlier attempt has committed.
            self._has_inserted, record.may_be_committed = True, False
            result = await self._call(database)
            guard.check_open()
            content = record.encode(result)
            await database.run(database.flush, record.id, self._row_name)
            finished = await database.run(database.execute, _FINISH, content, record.id)
            if finished.changed != 1:  # the row is gone, so the original transaction has ended
                guard.refuse_lost()
        record.begin_commit()
        self._has_begun_commit = record.may_be_committed = True
        return content

    async def _recover(self) -> bytes | None:
        """Looks up the step's stored result, in case the step committed despite an error.

        Returns None if the step has no row in the ``perdure_steps`` table, or if the lookup fails.

        Raises:
            NeedsCorrection: The step's function issued its own commit, so no result was stored.
        """
        try:
            rows = await self._opener.use(self._look_up)
        except Exception:  # bulkhead: the caller raises the first, more useful error
            return None
        if rows and rows[0][0] is None:
            raise NeedsCorrection(
                f"step {self._record.name} committed its own transaction, so its result wasn't "
                "recorded. Remove the commit from the step, and check what it wrote. To run it "
                f"again, delete the row {self._record.id} of {TABLE} and resume the invocation"
            )
        return bytes(rows[0][0]) if rows else None

    async def _look_up(self, database: Database) -> list[Any]:
        record = self._record

        async def read() -> list[Any]:
            # In MySQL, a plain read may see uncommitted rows, or an old snapshot.
            query = f"{_FIND} for update" if database.dialect == "mysql" else _FIND
            rows: list[Any] = (await database.run(database.execute, query, record.id)).rows
            if rows and self._digest and parse_name(rows[0][1])[1] not in ("", self._digest):
                self._is_id_taken = True
                return []
            if rows:
                record.may_be_committed = True
            # The insert blocks on any commit that is still in progress.
            elif self._has_begun_commit:
                await database.run(database.execute, _INSERT, record.id, self._row_name)
                record.may_be_committed = False
            return rows

        rows = await transact(database, read, commit=False)
        if rows:
            self._unsent = database.complete(record.id)
        return rows

    def _explain(self, error: Exception) -> None:
        """Raises a more useful exception if ``error`` is one of two known problems.

        During the step's first few attempts, ``TransactionLost`` becomes ``RetryLater``. An error
        about a missing ``perdure_steps`` table becomes a ``LookupError`` with setup instructions.
        In all other cases, this does nothing.
        """
        step = running_step.get()
        can_retry = step and step.attempt < TRIES_OF_MISTAKES and not step.is_last_attempt
        if isinstance(error, TransactionLost) and can_retry:
            raise RetryLater(STEP_WAIT_MS / 1000, "its transaction ended too early") from error
        if self._has_inserted or isinstance(error, Refused):
            return
        text = str(getattr(error, "orig", error))
        if TABLE in text and any(words in text for words in _NO_TABLE):
            raise LookupError(
                f"the database has no table {TABLE}. Create it with perdure.create_step_table, or "
                "with `manage.py migrate`"
            ) from error
