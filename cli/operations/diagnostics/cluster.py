"""Checks a running cluster for reported problems, mixed versions, low disk space and clock skew."""

import http.client
import ssl
from collections.abc import Callable, Iterator, Mapping
from email.utils import parsedate_to_datetime
from typing import cast
from urllib.parse import urlsplit

import msgspec

from perdure.cli.admin_client import AdminClient
from perdure.cli.errors import AdminApiError
from perdure.cli.operations.diagnostics.findings import Finding, Level, ok
from perdure.cli.operations.disk import summarize
from perdure.core.clock import Clock
from perdure.proto.check_exchange import CheckReport, describe_coverage

# The maximum tolerated clock skew between machines. Skew makes timers fire early or late.
CLOCK_SKEW_MS = 2_000


Document = Mapping[str, object]

_LEVELS = {"critical": Level.CRITICAL, "warning": Level.WARNING, "note": Level.NOTE}
_TIMEOUT_S = 2.0
_SECOND_MS = 1_000


def check_cluster(document: Document) -> Iterator[Finding]:
    """Reports the problems listed in the cluster status, and whether all nodes run one release.

    ``document`` is the response to ``GET /perdure/cluster``.
    """
    where = f"seen by {document.get('seen_by')}"
    problems = _rows(document, "problems")
    for row in problems:
        yield Finding(
            _LEVELS.get(str(row.get("severity")), Level.WARNING),
            "cluster",
            "; ".join(str(each.get("what")) for each in (row, *_rows(row, "consequences"))),
            where,
            str(row.get("advice")),
        )
    partitions = _rows(document, "partitions")
    if not problems:
        led = sum(row.get("leader") is not None for row in partitions)
        yield ok(
            "cluster", f"no problems: {led} of {len(partitions)} partitions have a leader", where
        )
    versions = {str(row["software"]) for row in _rows(document, "nodes") if row.get("software")}
    if len(versions) > 1:
        listed = ", ".join(
            f"{row.get('name')} {row.get('software')}" for row in _rows(document, "nodes")
        )
        what = f"nodes run different releases: {listed}"
        advice = "finish the upgrade, one node at a time"
        yield Finding(Level.NOTE, "versions", what, where, advice)
    elif versions:
        yield ok("versions", f"all nodes run {versions.pop()}", where)


def check_disk_reserve(client: AdminClient, url: str) -> Iterator[Finding]:
    """Reports the node's free disk space, and warns if only the disk reserve is left."""
    disk = client.get("/perdure/disk")
    if disk["is_full"]:
        advice = "purge completed invocations or free up disk space; see docs/errors/LOG0003.md"
        yield Finding(Level.WARNING, "disk reserve", summarize(disk), url, advice)
    else:
        yield ok("disk reserve", summarize(disk), url)


def check_coverage(client: AdminClient) -> Iterator[Finding]:
    """Reports the background checks' coverage. Their findings are among the cluster's problems."""
    try:
        reports = msgspec.convert(client.get("/perdure/checks")["checks"], list[CheckReport])
    except AdminApiError:  # a key that is limited to some services
        return
    for report in reports:
        what, where = describe_coverage(report), f"version {report.version} of {report.program}"
        if report.is_running:
            yield Finding(Level.NOTE, "compatibility", what, where, "wait for the check to finish")
        elif report.state != "failed":
            yield ok("compatibility", what, where)


def check_clocks(
    document: Document, clock: Clock, request_time: Callable[[str], int | None]
) -> Iterator[Finding]:
    """Checks for clock skew between this machine and each node whose admin port is reachable."""
    for row in _rows(document, "nodes"):
        url = cast(dict[str, str], row.get("addresses") or {}).get("admin")
        if not url or row.get("state") == "dead":
            continue
        before = clock.now_ms()
        there = request_time(url)
        if there is None:
            continue
        after = clock.now_ms()
        # The Date header is truncated to seconds, so use the smallest skew consistent with it.
        apart = max(there - after, before - (there + _SECOND_MS), 0)
        where = f"{row.get('name')} {url}"
        if apart > CLOCK_SKEW_MS:
            what = f"the node's clock differs from this machine's by {apart / 1000:.1f} s"
            advice = (
                "synchronize the clocks of all nodes with NTP; otherwise timers fire early or late"
            )
            yield Finding(Level.WARNING, "clocks", what, where, advice)
        else:
            yield ok("clocks", "the node's clock is in sync with this machine's", where)


def read_node_clock(url: str, make_tls: Callable[[], ssl.SSLContext]) -> int | None:
    """Reads a node's clock from the ``Date`` header of an admin API response.

    Returns Unix time in milliseconds, or None if the node doesn't respond.
    """
    parts = urlsplit(url)
    try:
        address = parts.hostname or "", parts.port
        connection = (
            http.client.HTTPSConnection(*address, timeout=_TIMEOUT_S, context=make_tls())
            if parts.scheme == "https"
            else http.client.HTTPConnection(*address, timeout=_TIMEOUT_S)
        )
        try:
            connection.request("GET", "/version")
            date = connection.getresponse().getheader("date")
        finally:
            connection.close()
        return int(parsedate_to_datetime(date).timestamp() * 1000) if date else None
    except (OSError, http.client.HTTPException, ValueError):
        return None


def _rows(document: Document, name: str) -> list[dict[str, object]]:
    return cast(list[dict[str, object]], document.get(name) or [])
