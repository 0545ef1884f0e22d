"""Results as JSON and Arrow, errors, and the rejection of statements that write."""

import http.client
import json
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from tests.admin.sql.populated_node import ARROW, PopulatedNode

from perdure.admin.sql.lazy_imports import arrow
from perdure.admin.sql.schema import TABLES
from perdure.core.limits import QUERIES_MAX

pytestmark = pytest.mark.slow

_SAMPLE = (
    "select arrow_cast(0, 'Duration(ms)') as none, arrow_cast(1500, 'Duration(ms)') as short, "
    "arrow_cast(86400, 'Duration(s)') as day, arrow_cast(0, 'Timestamp(ms, \"+00:00\")') as epoch, "
    "arrow_cast(1500, 'Timestamp(ms, \"+00:00\")') as later, "
    "arrow_cast(18446744073709551615, 'UInt64') as big, true as yes, null as nothing, 1.5 as half, "
    "arrow_cast('hi', 'Binary') as bytes, [1, 2] as list, count(*) from state where 1 = 2"
)


def test_json_values(server: PopulatedNode) -> None:
    assert server.rows(_SAMPLE) == [
        {
            "none": "P0D",
            "short": "PT1.5S",
            "day": "PT86400S",
            "epoch": "1970-01-01T00:00:00Z",
            "later": "1970-01-01T00:00:01.500Z",
            "big": 2**64 - 1,
            "yes": True,
            "half": 1.5,
            "bytes": "6869",
            "list": [1, 2],
            "count(*)": 0,
        }
    ]


@pytest.mark.parametrize("accept", [None, "*/*", "application/json, */*", ARROW])
def test_other_accept_headers_give_arrow_stream(server: PopulatedNode, accept: str | None) -> None:
    table = server.run_sql(
        "select name, revision, public from sys_service order by name", accept
    ).table
    assert table.to_pylist() == [
        {"name": name, "revision": 1, "public": True} for name in ("Flow", "Keyed", "Probe")
    ]
    assert [str(field.type) for field in table.schema] == ["large_string", "uint64", "bool"]


def test_empty_result_in_both_formats(server: PopulatedNode) -> None:
    statement = "select id, created_at from sys_invocation where id = 'nope'"
    result = server.run_sql(statement)
    assert (result.status, result.body) == (200, b'{"rows":[]}')
    stream = arrow.ipc.open_stream(server.run_sql(statement, "*/*").body)
    assert list(stream) == []
    assert stream.schema.names == ["id", "created_at"]


def test_arrow_batches_are_small(server: PopulatedNode) -> None:
    statement = (
        "select row_number() over (order by a.column_name, b.column_name) as n from "
        "information_schema.columns a, information_schema.columns b limit 1000"
    )
    stream = arrow.ipc.open_stream(server.run_sql(statement, "*/*").body)
    sizes = [batch.num_rows for batch in stream]
    assert sum(sizes) == 1000 and max(sizes) <= 128
    assert [row["n"] for row in server.rows(statement)] == list(range(1, 1001))


@pytest.mark.parametrize(
    ("statement", "reason"),
    [
        ("", "No SQL statements"),
        ("selec", "Expected: an SQL statement"),
        ("select 1; select 2", "single SQL statement"),
        ("select * from nope", "nope' not found"),
        ("select * from sys_idempotency", "not found"),
        ("select nope from state", "No field named nope"),
        ("select 1 / 0", "ivide"),
        ("create table t as select 1", "not supported"),
        ("create view v as select 1", "not supported"),
        ("create external table t stored as csv location '/etc/passwd'", "not supported"),
        ("insert into state select * from state", "not supported"),
        ("delete from state", "not supported"),
        ("update state set key = 'x'", "not supported"),
        ("drop table state", "not supported"),
        ("copy state to '/tmp/out.csv'", "not supported"),
        ("set datafusion.execution.batch_size = 1", "not supported"),
        ("select * from '/etc/passwd'", "not found"),
        ("select * from read_csv('/etc/passwd')", "read_csv"),
        ("select count(*) from generate_series(1, 10000000000000)", "generate_series"),
        ("select range(1, 10000000000000)", "range"),
        ("select repeat('x', 2000000000)", "repeat"),
        (
            "with recursive t as (select 1 as n union all select n + 1 from t) "
            "select count(*) from t",
            "ecursive",
        ),
        ("explain analyze insert into state select * from state", ""),
    ],
)
def test_invalid_statements_are_rejected(
    server: PopulatedNode, statement: str, reason: str
) -> None:
    result = server.run_sql(statement, "*/*")
    assert (result.status, result.media_type) == (400, "application/json")
    assert json.loads(result.body)["restate_code"] == "SQL0001"
    assert reason in result.message


def test_invalid_request_bodies(server: PopulatedNode) -> None:
    address = urlsplit(server.world.admin_url)
    for body, media_type, status in (
        (b'{"query": 1}', "application/json", 422),
        (b"{", "application/json", 400),
        (b'{"query": "select 1"}', "text/plain", 415),
    ):
        connection = http.client.HTTPConnection(address.netloc, timeout=20)
        connection.request("POST", "/query", body, {"content-type": media_type})
        assert connection.getresponse().status == status
        connection.close()


def test_tables_and_columns_match_schema(server: PopulatedNode) -> None:
    rows = server.rows("show tables")
    public = {row["table_name"] for row in rows if row["table_schema"] == "public"}
    assert public == set(TABLES) and len(public) == 27
    for name, columns in TABLES.items():
        described = server.rows(f"describe {name}")
        assert [row["column_name"] for row in described] == list(columns)
        table = server.run_sql(f"select * from {name} limit 1", "*/*").table
        assert table.schema.names == list(columns)
    types = {row["column_name"]: row["data_type"] for row in server.rows("describe sys_invocation")}
    assert types["id"] == "LargeUtf8" and types["retry_count"] == "UInt64"
    assert types["created_at"] == 'Timestamp(ms, "+00:00")'
    assert types["completion_retention"] == "Duration(ms)"


def test_every_row_of_every_table_is_encodable(server: PopulatedNode) -> None:
    for name in TABLES:
        total = server.value(f"select count(*) from {name}")
        assert len(server.rows(f"select * from {name}")) == total
        assert server.run_sql(f"select * from {name}", "*/*").table.num_rows == total


def test_explain(server: PopulatedNode) -> None:
    (logical, physical) = server.rows(
        "explain select id from sys_invocation where status = 'ready'"
    )
    assert logical["plan_type"] == "logical_plan" and "sys_invocation" in logical["plan"]
    assert physical["plan_type"] == "physical_plan"


def test_query_engine_is_not_imported_at_start() -> None:
    program = (
        "import sys, perdure.server.node; "
        "print([n for n in ('pyarrow', 'datafusion') if n in sys.modules])"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    )
    assert done.stdout.strip() == "[]"


def test_missing_query_engine_gives_503(
    server: PopulatedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "perdure.admin.sql.execution", None)
    monkeypatch.delattr("perdure.admin.sql.execution", raising=False)
    result = server.run_sql("select 1")
    assert result.status == 503
    assert json.loads(result.body)["restate_code"] == "SQL0003"
    assert "pip install" in result.message


def test_copy_to_file_writes_nothing(server: PopulatedNode) -> None:
    assert not Path("/tmp/out.csv").exists()


# A source of many rows that needs no data.
_MANY = (
    "(select row_number() over () as n from information_schema.columns a, "
    "information_schema.columns b) as many"
)


@pytest.mark.parametrize("accept", ["application/json", ARROW])
def test_error_after_first_rows_cuts_response(server: PopulatedNode, accept: str) -> None:
    with pytest.raises(http.client.IncompleteRead) as caught:
        server.run_sql(f"select n, 10 / (n - 20000) as quotient from {_MANY}", accept)
    assert len(caught.value.partial) > 100_000
    assert server.value("select 1 as one") == 1


@pytest.mark.parametrize("accept", ["application/json", ARROW])
def test_result_larger_than_response_buffer(server: PopulatedNode, accept: str) -> None:
    statement = f"select n, '{'x' * 400}' as wide from {_MANY} limit 30000"
    result = server.run_sql(statement, accept)
    assert len(result.body) > 12_000_000
    found = result.rows if accept == "application/json" else result.table.to_pylist()
    assert [row["n"] for row in found] == list(range(1, 30_001))


def test_first_rows_arrive_before_statement_ends(server: PopulatedNode) -> None:
    """The whole statement would exceed the timeout. Closing the connection cancels it."""
    address = urlsplit(server.world.admin_url)
    tables = ", ".join(f"information_schema.columns {name}" for name in "abc")
    body = json.dumps({"query": f"select a.column_name as name from {tables}"})
    headers = {"content-type": "application/json", "accept": "application/json"}
    for _ in range(2 * QUERIES_MAX):
        connection = http.client.HTTPConnection(address.hostname or "", address.port, timeout=20)
        connection.request("POST", "/query", body, headers)
        response = connection.getresponse()
        assert response.status == 200 and response.getheader("content-length") is None
        assert response.read(16).startswith(b'{"rows":[{"name"')
        response.close()
        connection.close()
    assert server.value("select 1 as one") == 1


def test_columns_with_same_name_keep_it_for_known_clients(server: PopulatedNode) -> None:
    """They expect that the last value counts, as in a document with a repeated key."""
    statement = (
        "select a.name, b.name from (select null as name) a, "
        "(select name from sys_service where name = 'Flow') b"
    )
    assert server.rows(statement) == [{"name": "Flow"}]
