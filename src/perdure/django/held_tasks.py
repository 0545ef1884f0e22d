"""Holds the tasks that a test enqueues, and hands them to its engine after ``run_tasks``."""

import sys
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import Any, Protocol

from django.db import transaction
from django.utils import timezone

from perdure.django import results
from perdure.django.commits import simulate_commit
from perdure.django.outbox import Entry
from perdure.django.recordings import clear_after_test
from perdure.django.tasks_api import TaskResultDoesNotExist
from perdure.sdk.client.async_client import Client
from perdure.sdk.client.sync_client import SyncClient


class Runner(Protocol):
    """The fixture's side, which ``embed/testing/task_runner.py`` implements."""

    def send(self, requests: Mapping[str, Callable[[Client], Awaitable[object]]]) -> None:
        """Makes the requests that start tasks, which are keyed by the tasks' IDs."""

    def connect(self, *, is_admin: bool = False) -> SyncClient:
        """Returns a client for the engine's ingress or admin API."""


runner: Runner | None = None
"""Set from the call of ``Durable.run_tasks`` until the end of the test."""
enqueued = defaultdict[str, list[Any]](list)
"""The test's results by backend alias. Django creates a separate backend for each thread."""
_unsent = dict[str, Entry]()  # by task ID
_in_transit = set[str]()
_uncommitted = set[Any]()  # connections on which tasks have waited for a commit


def hold(alias: str, entry: Entry, result: Any) -> None:
    """Records a task whose transaction has committed."""
    enqueued[alias].append(result)
    _unsent[result.id] = entry
    clear_after_test(enqueued[alias], _unsent, _in_transit)


def discard(alias: str) -> None:
    """Forgets a backend's tasks. Those that haven't reached the engine will never run."""
    for result in enqueued[alias]:
        _unsent.pop(result.id, None)
    enqueued[alias].clear()


def note_uncommitted(connections: Iterable[Any]) -> None:
    """Notes that a task is waiting for transactions, which may belong to the test itself."""
    for connection in connections:
        _uncommitted.add(connection)
        clear_after_test(_uncommitted)
        if runner is not None:
            simulate_commit(connection)


def start_running(new_runner: Runner, patch: Callable[[Any, str, Any], None]) -> None:
    """Runs the test's tasks from now on. The fixture undoes ``patch`` when the test ends."""
    exit_block = transaction.Atomic.__exit__

    def exit_and_commit(block: Any, *error: Any) -> None:
        exit_block(block, *error)
        if not block._from_testcase:
            simulate_commit(transaction.get_connection(block.using))

    for connection in [*_uncommitted]:
        simulate_commit(connection)
    patch(sys.modules[__name__], "runner", new_runner)
    patch(transaction.Atomic, "__exit__", exit_and_commit)
    release()


def release() -> None:
    """Sends the held tasks to the engine, if the test has asked for that."""
    if runner is None:
        return
    requests = {}
    for id in [*_unsent]:
        if entry := _unsent.pop(id, None):  # steps may enqueue concurrently
            _in_transit.add(id)
            requests[id] = partial(_send, id, entry)
    if requests:
        runner.send(requests)


def get_result(alias: str, id: str) -> Any:
    """Returns a task's result from the engine, or as it was enqueued if it hasn't been sent."""
    if runner is None or id in _unsent or id in _in_transit:
        for result in enqueued[alias]:
            if result.id == id:
                return result
    elif stored := results.fetch(runner.connect(is_admin=True), id):
        return results.read_result(id, stored, runner.connect(), alias)
    raise TaskResultDoesNotExist(id)


async def _send(id: str, entry: Entry, client: Client) -> None:
    options = entry.options_at(timezone.now())
    options["headers"] |= entry.context
    await client.using(**options).send(entry.handler, entry.call)
    _in_transit.discard(id)
