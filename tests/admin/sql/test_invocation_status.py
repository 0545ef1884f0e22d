"""The status that operators see: the same in SQL and in the admin API, for every kind of row."""

import msgspec
import pytest
from tests.admin.sample_invocations import (
    BACKING_OFF,
    INVOKED,
    ME,
    PROGRESS,
    SPEC,
    completed,
    session,
)

from perdure.admin.api.invocations.invocation_json import summary
from perdure.admin.invocation_status import STATUSES
from perdure.admin.sql.invocation_columns import INVOCATION, stored_row
from perdure.admin.sql.read_view import ReadView
from perdure.core.clock import SystemClock
from perdure.engine.tables.futures import Future
from perdure.engine.tables.invocations import (
    STATUS_OF,
    Inboxed,
    Invocation,
    Paused,
    Queued,
    Scheduled,
    Suspended,
)
from perdure.node.invoker.session.session_statistics import SessionStatistics
from perdure.node.registry.model import Registry

# The next attempt waits, because its service is busy.
HELD_BACK = session(is_running=False, is_held_back=True)

CASES: list[tuple[Invocation, SessionStatistics | None, str]] = [
    (Scheduled(SPEC, False), None, "scheduled"),
    (Inboxed(SPEC, False, 1, 1_000), None, "pending"),
    (INVOKED, None, "ready"),
    (INVOKED, session(is_running=False, attempts=0), "ready"),
    (INVOKED, HELD_BACK, "ready"),
    (INVOKED, session(), "running"),
    (INVOKED, BACKING_OFF, "backing-off"),
    (Queued(SPEC, PROGRESS, 1), None, "ready"),
    (Queued(SPEC, PROGRESS, 0, retry_at_ms=9_000, retries=3), None, "backing-off"),
    (Suspended(SPEC, PROGRESS, Future(0), 0), None, "suspended"),
    (Paused(SPEC, PROGRESS), None, "paused"),
    (completed(is_success=True), None, "completed"),
]


@pytest.mark.parametrize(("row", "running", "status"), CASES)
def test_sql_and_admin_api_agree(
    row: Invocation, running: SessionStatistics | None, status: str
) -> None:
    view = ReadView({}, {ME: running} if running else {}, Registry(), SystemClock())
    found = stored_row(view, 0, ME, msgspec.msgpack.encode(row))
    assert INVOCATION["status"](found) == status
    assert summary(ME, row, running, None, None).status == status


def test_cases_have_every_kind_of_row_and_every_status() -> None:
    assert {type(row) for row, _, _ in CASES} == set(STATUS_OF)
    assert {status for _, _, status in CASES} == set(STATUSES)
