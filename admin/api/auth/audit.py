"""Endpoints for reading and exporting the nodes' audit logs."""

from contextlib import suppress
from functools import partial

import msgspec

from perdure.access.audit import Head, Line
from perdure.access.audit_log import AuditLog
from perdure.access.audit_reader import read_newest, read_page
from perdure.access.permissions import Permission
from perdure.admin.api.http import parameters
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import ONE_PARTITION, by_partition_parameter
from perdure.admin.api.http.requests import Request
from perdure.admin.api.http.scatter import query_other_nodes
from perdure.core.errors import NotImplementedHere

# Maximum number of lines in one response.
AUDIT_PAGE_LINES_MAX = 1_000


_AT = "/perdure/audit"
LIMIT = parameters.number(
    "limit", "The maximum number of lines to return.", 1, AUDIT_PAGE_LINES_MAX, 100
)
TEXT = parameters.text("text", "Return only lines that contain this text.")
AFTER = parameters.text("after", "The `next` value from the previous page.")
ROUTES = Routes("access")


class AuditLines(msgspec.Struct):
    """The latest audit log lines, newest first.

    `is_complete` is true if all live nodes responded.
    """

    lines: list[Line]
    is_complete: bool


class AuditPage(msgspec.Struct, kw_only=True):
    """A page of raw audit log lines, oldest first, for verifying the log's hash chain.

    Pass `next` as the `after` parameter to get the next page. It is null on the last page.
    `published` identifies the last line that the node had written before it read this page.
    """

    node: str
    lines: list[str]
    next: str | None
    published: Head


@ROUTES.add(
    "GET",
    _AT,
    permission=Permission.OWN,
    routing=by_partition_parameter,
    query=(LIMIT, TEXT),
    errors=(501,),
)
async def list_audit_lines(context: Context, request: Request) -> AuditLines:
    """List the latest audit log lines from all nodes.

    With `partition`, return only the lines from the node that leads that partition.
    """
    audit, limit, text = _log(context), request.get(LIMIT), request.get(TEXT) or ""
    lines = _decode(await audit.run_reader(partial(read_newest, audit.folder, limit, text)))
    is_complete = True
    if request.get(ONE_PARTITION) is None:
        query = {LIMIT.name: str(limit), TEXT.name: text}
        remote = await query_other_nodes(context, _AT, AuditLines, query)
        lines += [line for response in remote.results.values() for line in response.lines]
        is_complete = not remote.failed
    lines.sort(key=lambda line: (line.at, line.seq), reverse=True)
    return AuditLines(lines[:limit], is_complete)


@ROUTES.add("GET", f"{_AT}/export", permission=Permission.OWN, query=(AFTER,), errors=(501,))
async def export_audit_log(context: Context, request: Request) -> AuditPage:
    """Export this node's raw audit log, one page at a time."""
    audit = _log(context)
    published = audit.head
    page = await audit.run_reader(partial(read_page, audit.folder, request.get(AFTER) or ""))
    lines = [line.decode(errors="replace") for line in page.lines]
    return AuditPage(
        node=context.config.node_name, lines=lines, next=page.next, published=published
    )


def _decode(raw_lines: list[bytes]) -> list[Line]:
    """Decodes audit log lines, skipping any that are malformed.

    Malformed lines are reported when the audit log is verified.
    """
    lines = list[Line]()
    for line in raw_lines:
        with suppress(msgspec.DecodeError):
            lines.append(msgspec.json.decode(line, type=Line))
    return lines


def _log(context: Context) -> AuditLog:
    if context.audit is None:
        raise NotImplementedHere("this node is embedded in a program and has no audit log")
    return context.audit
