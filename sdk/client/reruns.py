"""Reruns one invocation for a client or the test fixture, after logging the server's warnings."""

from collections.abc import Awaitable, Mapping
from typing import Protocol
from urllib.parse import quote

import msgspec

from perdure.sdk.mistakes import log_warning
from perdure.web.buffered_response import WholeResponse


class _Admin(Protocol):
    def fetch(
        self, method: str, path: str, body: bytes, headers: Mapping[str, str], *, may_repeat: bool
    ) -> Awaitable[WholeResponse]: ...


class _Risk(msgspec.Struct):
    reason: str


class _Preview(msgspec.Struct):
    warnings: list[_Risk]


class _Restarted(msgspec.Struct):
    new_invocation_id: str
    warnings: list[_Risk] = []


async def request_rerun(
    admin: _Admin,
    id: str,
    *,
    from_step: str | None,
    interrupt: bool,
    force: bool,
    may_repeat: bool = False,
) -> str:
    """Reruns an invocation through the admin API, and returns the ID of the new run."""
    path = f"/invocations/{quote(id, safe='')}/restart-as-new"
    query = "from_entry=0" if from_step is None else f"from_step={quote(from_step, safe='')}"
    if interrupt:
        query += "&interrupt=true"
    if force:
        query += "&force=true"
    preview = await admin.fetch("GET", f"{path}/preview?{query}", b"", {}, may_repeat=True)
    previewed = msgspec.json.decode(preview.body, type=_Preview).warnings
    _log_risks(id, previewed)
    response = await admin.fetch("PATCH", f"{path}?{query}", b"", {}, may_repeat=may_repeat)
    restarted = msgspec.json.decode(response.body, type=_Restarted)
    _log_risks(id, [each for each in restarted.warnings if each not in previewed])
    return restarted.new_invocation_id


def _log_risks(id: str, risks: list[_Risk]) -> None:
    for risk in risks:
        log_warning("risky-rerun", "rerunning %s: %s", id, risk.reason)
