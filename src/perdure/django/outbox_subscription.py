"""A background process that subscribes the server to the project's outbox tables.

``manage.py perdure`` can't do this itself, because it execs the server. This process waits until
the server is ready, the tables exist and the handlers are registered. It then creates the
subscriptions, and exits.
"""

import os
import subprocess
import sys
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any
from urllib.parse import urlencode

import msgspec
from msgspec.structs import replace

from perdure.core.clock import sleep
from perdure.core.import_path import python_path
from perdure.core.processes.own_server import ServerAddresses, set_own_server
from perdure.core.processes.ready_pipe import open_ready_pipe, read_ready
from perdure.sdk.client.sync_client import SyncClient
from perdure.sdk.errors import TerminalError, Unreachable
from perdure.sdk.serving.socket_client import SocketClient, is_socket_url

_SERVER_RETRY_S, _DATABASE_RETRY_S = 0.2, 1.0
_MISSING, _EXISTS = 404, 409
_JSON = {"content-type": "application/json"}


class Outbox(msgspec.Struct, frozen=True, kw_only=True):
    """The settings needed to subscribe a server to an outbox table."""

    # Empty for the server that this process was started with.
    admin_url: str
    token: str | None
    # The database's alias in Django's settings.
    database: str
    # The name under which the database is registered with the server.
    name: str
    properties: dict[str, str]
    table: str
    handler: str


class _Wanted(msgspec.Struct, frozen=True):
    # The server's process ID.
    server: int
    # The file descriptor on which the server reports its admin URL.
    ready_pipe: int
    outboxes: list[Outbox]


def subscribe_beside(outboxes: Sequence[Outbox]) -> None:
    """Starts a background process that subscribes the server to the given outboxes.

    The process keeps trying for as long as the caller's PID is alive. The caller is expected to
    exec the server next, which keeps that PID.
    """
    environment, ready_pipe = os.environ | python_path(), open_ready_pipe()
    wanted = msgspec.json.encode(_Wanted(os.getpid(), ready_pipe, [*outboxes]))
    command = [sys.executable, "-m", __name__]
    subprocess.run(command, input=wanted, env=environment, pass_fds=[ready_pipe], check=True)
    os.close(ready_pipe)


def subscribe(outbox: Outbox, schema: str) -> bool:
    """Registers the database with the server, and subscribes the outbox's handler to its table.

    Returns True if the subscription now exists, and False if the server isn't ready yet.

    Raises:
        TerminalError: The server rejected the subscription.
    """
    service, sink = outbox.handler.partition("/")[0], f"service://{outbox.handler}"
    wanted = {"source": f"postgres://{outbox.name}/{schema}.{outbox.table}", "sink": sink}
    with _connect(outbox) as admin:
        try:
            admin.request("GET", f"/services/{service}", b"", {})
            database = msgspec.json.encode({"properties": outbox.properties})
            admin.request("PUT", f"/perdure/databases/{outbox.name}", database, _JSON)
            # In `public`, the server treats the qualified and unqualified names as the same table.
            if schema != "public":
                _unsubscribe(admin, f"postgres://{outbox.name}/{outbox.table}", sink)
            admin.request("POST", "/subscriptions", msgspec.json.encode(wanted), _JSON)
        except Unreachable:
            return False
        except TerminalError as error:
            if error.code not in (_MISSING, _EXISTS):
                raise
            return error.code == _EXISTS
    return True


def _connect(outbox: Outbox) -> AbstractContextManager[SyncClient | SocketClient]:
    if is_socket_url(outbox.admin_url):
        return nullcontext(SocketClient(outbox.admin_url))
    return SyncClient(outbox.admin_url, token=outbox.token, **_find_tls_files(outbox))


def _find_tls_files(outbox: Outbox) -> dict[str, Any]:
    """Returns the TLS options of the backend that an outbox belongs to."""
    from perdure.django.backend import find_outboxes  # Django is imported only after the fork

    for backend in find_outboxes():
        if (backend.database, backend.admin_url) == (outbox.database, outbox.admin_url):
            return backend._tls_files()
    return {}


def _unsubscribe(admin: SyncClient | SocketClient, source: str, sink: str) -> None:
    """Deletes all subscriptions from ``source`` to ``sink``.

    This is used to remove those that release 0.5.0 created with an unqualified table name.
    """
    query = urlencode({"source": source, "sink": sink})
    found = msgspec.json.decode(admin.request("GET", f"/subscriptions?{query}", b"", {}))
    for each in found["subscriptions"]:
        admin.request("DELETE", f"/subscriptions/{each['id']}", b"", {})


def _wait_for_schema(outbox: Outbox, server: int) -> str | None:
    """Waits for the outbox table and returns its schema, or None if the server exits first."""
    from django.db import Error, connections

    from perdure.django.outbox import find_schema

    reported = ""
    while _is_running(server):
        try:
            if schema := find_schema(outbox.database):
                return schema
            problem = "the table doesn't exist. Run `manage.py migrate`"
        except Error as error:
            problem = " ".join(str(error).split())
        finally:
            connections.close_all()
        if problem != reported:
            print(f"Waiting for the outbox {outbox.table}: {problem}.", file=sys.stderr, flush=True)
            reported = problem
        sleep(_DATABASE_RETRY_S)
    return None


def _subscribe_when_ready(outbox: Outbox, server: int) -> None:
    schema = _wait_for_schema(outbox, server)
    try:
        while schema and _is_running(server) and not subscribe(outbox, schema):
            sleep(_SERVER_RETRY_S)
    except TerminalError as error:
        print(
            f"Couldn't subscribe the server to the outbox {outbox.table}: {error}. Calls to "
            f"{outbox.handler} will remain in the outbox until you create the subscription. "
            "See docs/python/django.md for instructions.",
            file=sys.stderr,
        )


def _subscribe_all(wanted: _Wanted) -> None:
    from perdure.django.message_outbox import HANDLER

    if not (own_url := read_ready(wanted.ready_pipe)):
        return
    if is_socket_url(own_url):  # a backend's token may not be allowed to subscribe
        outboxes = [replace(each, admin_url=own_url) for each in wanted.outboxes]
    else:  # `perdure dev` has no socket
        set_own_server(ServerAddresses(local_admin=own_url))  # so that the backends agree
        outboxes = [replace(each, admin_url=each.admin_url or own_url) for each in wanted.outboxes]
    for outbox in (*outboxes, *(replace(each, handler=HANDLER) for each in outboxes)):
        _subscribe_when_ready(outbox, wanted.server)


def _is_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


def main() -> None:
    """Reads outbox settings from stdin, and forks a process that creates the subscriptions."""
    wanted = msgspec.json.decode(sys.stdin.buffer.read(), type=_Wanted)
    # The parent exits immediately, so that the server has no child process to reap.
    if os.fork() == 0:
        with suppress(KeyboardInterrupt):
            import django  # after the fork, so that the server doesn't wait for it

            django.setup()
            _subscribe_all(wanted)


if __name__ == "__main__":
    main()
