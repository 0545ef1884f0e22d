"""Requests to a backend's admin API."""

import re
from datetime import datetime
from math import inf
from typing import Any, Literal
from urllib.parse import quote

from tests.simulation.harness.product.backend import Backend
from tests.simulation.harness.product.ledger import Record

from perdure import TerminalError, Unreachable

RerunParameter = Literal["from_step", "from_entry", "from"]


async def call_admin(backend: Backend, method: str, path: str, body: Any = None) -> Any:
    """Returns the response to an admin request, or raises what a client would raise."""
    status, content = await backend.admin(method, path, body)
    if status in (502, 503, 504):
        raise Unreachable(str(content))
    if status >= 400:
        raise TerminalError(str(content), code=status)
    return content


async def list_invocations(backend: Backend, origin_ms: int) -> dict[str, Record]:
    """Returns all invocations by id, oldest first."""
    rows, cursor = [], ""
    while True:
        page = await call_admin(
            backend, "GET", f"/perdure/invocations?limit=1000&order=newest{cursor}"
        )
        if page.get("missing"):
            raise Unreachable("some partitions have no leader")
        rows += page["invocations"]
        if not page.get("cursor"):
            return {row["id"]: _to_record(row, origin_ms) for row in reversed(rows)}
        cursor = f"&cursor={quote(page['cursor'])}"


async def find_entry(backend: Backend, id: str, step: str) -> int:
    """Returns the journal index of a step or call, such as ``book#2``."""
    name, _, occurrence = step.partition("#")
    detail = await call_admin(backend, "GET", f"/perdure/invocations/{id}?limit=1000")
    indexes = [
        entry["index"]
        for entry in detail["journal"]
        if name in (entry.get("name"), re.sub("/.*/", "/", entry.get("target", "")))  # no key
    ]
    if len(indexes) < int(occurrence):  # The step's command hasn't been stored.
        raise TerminalError(f"the journal has no step or call named {step!r}", code=400)
    return indexes[int(occurrence) - 1]


def _to_record(row: dict[str, Any], origin_ms: int) -> Record:
    def time(name: str) -> float:
        if name not in row:
            return inf
        at_ms = round(datetime.fromisoformat(row[name]).timestamp() * 1000)
        return (at_ms - origin_ms) / 1000

    has_continued = "continued_at" in row
    return Record(
        id=row["id"],
        handler=row["target"],
        status=row["status"],
        outcome=row["reason"]["code"] if "completed_at" in row else None,
        reason=row["reason"]["short"],
        cancel_reason=row.get("cancel_reason"),
        is_rerun=has_continued or row["invoked_by"] == "restart_as_new",
        labels=row.get("labels", {}),
        created=time("continued_at" if has_continued else "created_at"),
        completed=time("completed_at"),
        deadline=time("deadline_at"),
        has_incomplete_saga=row.get("has_incomplete_saga", False),
        has_continued=has_continued,
    )
