"""Client requests that need a response, and so can't be deferred until the transaction commits."""

import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from django.db.transaction import TransactionManagementError

from perdure.core.clock import SystemClock, sleep
from perdure.core.ids import IdError
from perdure.django import message_outbox
from perdure.django.commits import has_raw_transaction
from perdure.django.delivery import find_unsent, is_in_transaction
from perdure.django.messages import lane_of
from perdure.django.servers import ClientBackend, connect, is_remote
from perdure.sdk.client.async_client import TIMEOUT_S
from perdure.sdk.client.sync_client import InlineRunner
from perdure.sdk.errors import TerminalError, Unreachable

_INVOCATION = re.compile(r"/(?:restate/invocation|(?:perdure/)?invocations|perdure/streams)/(\w+)")
_READING_POST = re.compile(r"/restate/lookup|/perdure/invocations/\w+/inspect.*")
_POLL_S = 0.1
_FLUSHES = 2  # a row that the server has read may still be on its way to the lane's partition
_WAYS_OUT = (
    "after the `atomic` block. With ATOMIC_REQUESTS, decorate the view with "
    "@transaction.non_atomic_requests"
)


class Request(NamedTuple):
    """The arguments to ``Client.fetch``, plus a flag that selects the admin API or the ingress."""

    method: str
    path: str
    body: bytes
    headers: Mapping[str, str]
    may_repeat: bool
    wait_s: float | None
    is_admin: bool
    deadline: float | None
    """The monotonic time at which the caller stops waiting."""

    @property
    def limit_s(self) -> float | None:
        """The time that remains until the deadline, if there is one."""
        return None if self.deadline is None else self.deadline - SystemClock.monotonic()

    @property
    def invocation_id(self) -> str | None:
        """The ID of the invocation that the request refers to, if any."""
        match = _INVOCATION.match(self.path)
        return match[1] if match else None


def check_transaction(backend: ClientBackend, request: Request) -> None:
    """Checks that a request is safe to make inside the caller's open transactions, if any.

    Raises:
        TransactionManagementError: The request would change something on the server, which a
            rollback couldn't undo. Also raised if it reads or waits for an invocation that may
            depend on a message that won't be sent until the commit.
    """
    if request.method != "GET" and not _READING_POST.fullmatch(request.path):
        if is_in_transaction(backend):
            hint = "Do this" if request.is_admin else "Use `send`, or make the call"
            raise TransactionManagementError(
                f"can't request {request.path} in a transaction, because the server would act "
                f"before the commit, and a rollback wouldn't undo that. {hint} {_WAYS_OUT}."
            )
        return
    is_waiting = request.wait_s != 0 and not request.is_admin
    if is_waiting and has_raw_transaction(backend.database):
        raise TransactionManagementError("can't wait for an invocation before the commit.")
    for message in find_unsent():
        is_missing = message.kind == "send" and message.id and message.id == request.invocation_id
        if is_waiting or is_missing:
            raise TransactionManagementError(
                f"can't {'wait for' if is_waiting else 'read'} an invocation yet, because "
                f"{message} is waiting for the commit. Do this {_WAYS_OUT}. In a TestCase, wrap "
                "the send in captureOnCommitCallbacks(execute=True)."
            )


def fetch(backend: ClientBackend, request: Request) -> Any:
    """Sends a request, and blocks until the response arrives.

    The request must first pass ``check_transaction``. A 404 is retried if the invocation may still
    be in the outbox. See ``Transit``.
    """
    check_transaction(backend, request)
    transit = Transit(backend, request)
    while True:
        client = connect(backend, is_admin=request.is_admin)
        try:
            return InlineRunner().run(send(client, request))
        except TerminalError as error:
            if not transit.wait(error):
                raise


async def send(client: Any, request: Request) -> Any:
    return await client.fetch(
        *request[:4], may_repeat=request.may_repeat, wait_s=request.wait_s, limit_s=request.limit_s
    )


class Transit:
    """Decides whether to retry a request for an invocation that may not exist yet.

    An invocation isn't created until the server reads its row from the outbox. Until then, requests
    for it fail with a 404. Create one instance per request, because it tracks the remaining
    retries.
    """

    def __init__(self, backend: ClientBackend, request: Request) -> None:
        self._backend = backend
        self._request = request
        self._id = request.invocation_id
        self._polls_left = backend.options.get("timeout", TIMEOUT_S) / _POLL_S
        self._flushes_left = _FLUSHES

    def wait(self, error: TerminalError) -> bool:
        """Waits briefly for the outbox, if an undelivered message could explain the error.

        Returns True if the request should be retried.

        Raises:
            Unreachable: The server didn't read the outbox within the backend's timeout.
        """
        backend = self._backend
        if not (error.code == 404 and self._id and backend.has_outbox and is_remote(backend)):
            return False
        try:
            lane = lane_of(self._id)
        except IdError:
            return False
        if any(message.lane == lane for message in find_unsent()):
            return False  # the server can't consume this transaction's uncommitted rows
        if message_outbox.has_rows(backend.database, lane):
            self._polls_left -= 1
            if self._polls_left < 0:
                raise Unreachable(
                    f"{self._id} may still be in the outbox, which the server isn't reading. "
                    f"Check that service://{message_outbox.HANDLER} is subscribed to it"
                ) from error
            sleep(_POLL_S)
            return True
        if not self._flushes_left:
            return False
        self._flushes_left -= 1
        sleep(_POLL_S)
        # `flush` queues behind the lane's messages, so it returns once they have been delivered.
        path = f"/{message_outbox.DjangoMessage.service_name}/{lane}/flush"
        with suppress(TerminalError):  # the workers are older, or the token is restricted
            flush = connect(backend).fetch("POST", path, b"", {}, limit_s=self._request.limit_s)
            InlineRunner().run(flush)
        return True
