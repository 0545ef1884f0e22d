"""The audit log shows the lines of all nodes."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec

from perdure.access.audit import AuditedRequest, Event, Head
from perdure.access.audit_file import AuditFiles
from perdure.admin.api.auth.audit import list_audit_lines
from perdure.admin.api.http.requests import Request
from perdure.core.errors import PartitionUnavailable


def written(folder: Path, node: str, times_ms: list[int]) -> None:
    files = AuditFiles(folder, node, Head())
    audited = AuditedRequest(caller="key/shop", source="", operation="kill_invocation")
    files.append([Event(at_ms=time_ms, audited=audited) for time_ms in times_ms])
    files.close()


def context(folder: Path, others: dict[int, Path | None]) -> Any:
    """Returns a node with its own log, beside ``others`` by their numbers."""

    async def run_reader(job: Any) -> Any:
        return job()

    async def get_from(node: int, path: str, query: Any, viewer: None) -> Any:
        place = others[node]
        if place is None:
            raise PartitionUnavailable("it doesn't answer")
        return await ask(context(place, {}), **query)

    forwarder = SimpleNamespace(get_from=get_from, other_nodes=lambda: list(others))
    audit = SimpleNamespace(folder=folder, run_reader=run_reader)
    return SimpleNamespace(audit=audit, forwarder=forwarder)


async def ask(node: Any, **query: str) -> Any:
    request = Request(
        method="GET", version=0, parameters={}, query=query, content_type=None, body=b""
    )
    return msgspec.to_builtins(await list_audit_lines(node, request))


def test_lines_of_all_nodes_are_merged(tmp_path: Path) -> None:
    written(tmp_path / "a", "a", [1_000, 4_000])
    written(tmp_path / "b", "b", [2_000, 3_000])
    own = context(tmp_path / "a", {7: tmp_path / "b"})
    found = asyncio.run(ask(own))
    assert [(line["node"], line["seq"]) for line in found["lines"]] == [
        ("a", 2),
        ("b", 2),
        ("b", 1),
        ("a", 1),
    ]
    assert found["is_complete"]
    assert len(asyncio.run(ask(own, limit="3"))["lines"]) == 3
    alone = asyncio.run(ask(context(tmp_path / "a", {7: None})))
    assert (len(alone["lines"]), alone["is_complete"]) == (2, False)
