"""Checks that a restored node has a full node's invocations."""

import http.client
import json
import zlib
from collections.abc import Sequence
from contextlib import closing
from datetime import UTC, datetime
from typing import Any, NamedTuple

from bench.processes import BenchFailed
from bench.systems.program import Program
from bench.volume.callers import Call

QUERY_SECONDS_MAX = 3_600
_GROUPS = 199


class Census(NamedTuple):
    """The totals of the invocations in a period, and a sample of their journals."""

    groups: list[dict[str, Any]]
    journals: list[list[dict[str, Any]]]

    @property
    def invocations(self) -> int:
        return sum(group["invocations"] for group in self.groups)


def take_census(admin_port: int, since: float, until: float) -> Census:
    """Reads every invocation that was created between two Unix times."""
    lower, upper = (datetime.fromtimestamp(each, UTC).isoformat() for each in (since, until))
    groups = _query(
        admin_port,
        f"select partition_key % {_GROUPS} as number, count(*) as invocations, "
        "sum(journal_size) as entries, min(id) as sample from sys_invocation_status "
        f"where created_at between '{lower}' and '{upper}' group by 1 order by 1",
    )
    statement = "select index, entry_type, raw from sys_journal where id = '{sample}' order by 1"
    journals = [_query(admin_port, statement.format_map(group)) for group in groups]
    if not journals or not all(journals):
        raise BenchFailed("the census found no invocations, or one without a journal")
    return Census(groups, journals)


def count_lost(node: Program, calls: Sequence[Call]) -> int:
    """Returns the number of calls whose output is missing, or differs from their response."""
    lost = 0
    with closing(http.client.HTTPConnection("127.0.0.1", node.port, timeout=60)) as connection:
        for call in calls:
            connection.request("GET", f"/restate/invocation/{call.id}/output")
            response = connection.getresponse()
            lost += zlib.crc32(response.read()) != call.output_crc or response.status != 200
    return lost


def _query(admin_port: int, statement: str) -> list[dict[str, Any]]:
    headers = {"content-type": "application/json", "accept": "application/json"}
    connection = http.client.HTTPConnection("127.0.0.1", admin_port, timeout=QUERY_SECONDS_MAX)
    with closing(connection):
        connection.request("POST", "/query", json.dumps({"query": statement}), headers)
        response = connection.getresponse()
        body = response.read()
    if response.status != 200:
        raise BenchFailed(f"a query failed with {response.status}: {body.decode()}")
    rows: list[dict[str, Any]] = json.loads(body)["rows"]
    return rows
