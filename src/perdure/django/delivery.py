"""Delivers sends, signals and cancellations once the caller's database transactions commit."""

from collections import defaultdict
from collections.abc import Iterator
from functools import partial
from secrets import token_hex  # noqa: TID251 - Django doesn't run in the simulator
from typing import Any

import msgspec
from django.db import connections
from django.db.transaction import TransactionManagementError

from perdure.core.loggers import get_logger
from perdure.django import message_outbox, results
from perdure.django.commits import (
    after_commit,
    find_callbacks,
    find_transactions,
    has_raw_transaction,
    raise_after_callbacks,
)
from perdure.django.messages import Message, post
from perdure.django.recordings import clear_after_test
from perdure.django.servers import ClientBackend, connect, find_backend, is_remote
from perdure.sdk.client import redirection
from perdure.sdk.client.responses import OnResponse
from perdure.sdk.client.sync_client import InlineRunner
from perdure.sdk.errors import TerminalError
from perdure.sdk.steps.once.django import MESSAGE_PREFIX, PendingTask, find_step_connection

# HTTP statuses worth retrying: they clear once the token is fixed or the queue has capacity.
_TRANSIENT_CODES = (401, 403, 429)
_log = get_logger("perdure.django")


class SentMessage(msgspec.Struct, frozen=True, kw_only=True):
    """A send, signal or cancellation made during a test, as listed in ``client.sent``.

    Attributes:
        kind: ``"send"``, ``"resolve"``, ``"reject"`` or ``"cancel"``.
        target: The handler of a send, as ``"Service/handler"`` or ``"Object/key/handler"``.
            Otherwise, the ID of the invocation or awakeable.
        id: The ID of the invocation, or None if only a server could choose it.
        name: The name of a signal, or None.
        args: The handler's positional arguments, or the value or error message of a signal.
        kwargs: The handler's keyword arguments.
    """

    kind: str
    target: str
    id: str | None
    name: str | None = None
    args: tuple[Any, ...] = ()
    kwargs: dict[str, Any] = {}


sent = defaultdict[str, list[SentMessage]](list)
"""The messages recorded during tests for ``client.sent``, keyed by backend alias."""


class Delivery:
    """Delivers one send, signal or cancellation to the server.

    Attributes:
        id: The ID of the message's invocation, once it is known.
        has_run: Whether the commit callback has run. In a ``TestCase``, callbacks stay registered
            even after they have run.
        on_response: Receives the server's response, unless the message goes through the outbox.
    """

    def __init__(
        self,
        backend: ClientBackend,
        message: Message,
        arguments: tuple[Any, Any] = ((), {}),
        sender: str = "",
    ) -> None:
        """Prepares ``message`` for delivery. Nothing is sent until ``submit`` is called.

        ``arguments`` is the call's unencoded ``(args, kwargs)``. It is used only during tests, to
        fill in the message's entry in ``client.sent``. ``sender`` is an invocation that the message
        must not join, because it would then be lost.
        """
        self.message = msgspec.structs.replace(message, backend=backend.alias)
        self.id = message.id
        self.has_run = False
        self.on_response: OnResponse | None = None
        self._backend = backend
        self._arguments = arguments
        self._has_outbox = backend.has_outbox and is_remote(backend)
        self._row = ""
        if self._has_outbox:
            self._row = message_outbox.encode(message_outbox.with_sender(self.message, sender))

    def submit(self) -> None:
        """Arranges for the message to be delivered when the caller's transactions commit.

        With an outbox, or in a ``once`` step, the message is stored as part of the transaction. If
        no transaction is open, delivery starts immediately.
        """
        backend = self._backend
        transactions, own = _find_transactions(backend), connections[backend.database]
        is_raw = has_raw_transaction(backend.database)
        if self._has_outbox and (own in transactions or is_raw):
            self._deliver()
            after_commit([] if is_raw else [own], _Marker(lambda _: None, self))
        elif is_raw and not backend.has_outbox:
            raise TransactionManagementError(
                f"{self.message} can't wait for a transaction that Django didn't begin, because "
                "its commit can't be detected. Use transaction.atomic(), or the outbox."
            )
        elif (step := find_step_connection()) is not None:
            stored = self._row or message_outbox.encode(self.message)
            id = f"{MESSAGE_PREFIX}{token_hex(8)}"
            after_commit([step], PendingTask(id, stored, partial(Delivery._after_step, self)))
        elif transactions:
            after_commit(transactions, partial(Delivery._after_commit, self, transactions))
        else:
            self._deliver()

    def _after_commit(self, transactions: list[Any]) -> None:
        promised_id, self.has_run = self.id, True
        try:
            self._deliver()
        except TerminalError as error:
            error.add_note(f"The transaction has committed, but {self.message} was rejected.")
            raise_after_callbacks(transactions, error)
        if promised_id not in (None, self.id):
            _log.error(
                "%s was given the ID %s instead of the predicted %s. Declare the handler with the "
                "same options as in the program that serves it",
                *(self.message, self.id, promised_id),
            )

    def _after_step(self) -> None:
        """Delivers the message after a ``once`` step has committed.

        Non-retryable errors are only logged, because raising them would make the step retry
        forever.
        """
        self.has_run = True
        try:
            self._deliver()
        except TerminalError as error:
            is_undeployed = error.code == 404 and self.message.kind == "send"
            if is_undeployed or error.code in _TRANSIENT_CODES:
                raise
            _log.error("a step has committed, but %s was rejected: %s", self.message, error)

    def _deliver(self) -> None:
        backend, message = self._backend, self.message
        if self._has_outbox:
            message_outbox.write(backend.database, message.lane, self._row)
            return
        is_collected = not is_remote(backend)
        if not is_collected or redirection.engine is not None:
            self.id = InlineRunner().run(post(message, connect(backend), self.on_response))
        if is_collected:
            args, kwargs = self._arguments
            clear_after_test(sent[backend.alias])
            sent[backend.alias].append(
                SentMessage(
                    kind=message.kind,
                    target=message.target,
                    id=self.id,
                    name=message.name,
                    args=args,
                    kwargs=kwargs,
                )
            )


class _Marker(partial[None]):
    """A commit callback that does nothing, registered for each message written to the outbox.

    ``find_unsent`` finds uncommitted messages by scanning the commit callbacks, so it would
    otherwise miss these.
    """

    has_no_effect = True


def send_stored(stored: str) -> None:
    """Decodes and delivers a message that was saved in a ``once`` step's transaction."""
    message = results.decode(stored.encode(), Message)
    Delivery(find_backend(message.backend, may_be_removed=True), message)._after_step()


def is_in_transaction(backend: ClientBackend) -> bool:
    """Returns whether a transaction is open, ignoring those that wrap a ``TestCase``."""
    if has_raw_transaction(backend.database) or find_step_connection() is not None:
        return True
    return any(
        not (blocks := connection.atomic_blocks) or not all(each._from_testcase for each in blocks)
        for connection in _find_transactions(backend)
    )


def find_unsent() -> Iterator[Message]:
    """Yields the messages that are waiting for this thread's transactions to commit."""
    for connection in connections.all(initialized_only=True):
        for callback in find_callbacks(connection):
            work = callback.send if isinstance(callback, PendingTask) else callback
            delivery = work.args[0] if isinstance(work, partial) and work.args else None
            if isinstance(delivery, Delivery) and not delivery.has_run:
                yield delivery.message


def _find_transactions(backend: ClientBackend) -> list[Any]:
    return find_transactions(backend.database, includes_others="database" not in backend.options)
