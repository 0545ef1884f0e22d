"""The classification of SQL statements for the guard of ``once`` steps."""

import pytest

from perdure.sdk.steps.once.statements import find_control, find_target, is_write, split


@pytest.mark.parametrize(
    ("dialect", "sql", "keywords"),
    [
        ("postgresql", "/* why */ Commit", ["COMMIT"]),
        ("postgresql", "insert into t values (1); -- done\n end;", ["END"]),
        ("postgresql", "rollback and chain; start transaction", ["ROLLBACK", "START"]),
        ("postgresql", "ROLLBACK TO SAVEPOINT a; rollback work to b; release a", []),
        ("postgresql", "select 'a; commit', E'\\'; commit', \"b; commit\"", []),
        ("postgresql", "select '\\'; commit; select ''", ["COMMIT"]),
        ("postgresql", "do $x$ begin perform 1; end; $x$; do $$ begin null; end $$", []),
        ("postgresql", "truncate t; lock table t; create table u ()", []),
        ("sqlite", "create trigger a after insert on t begin select 1; end; commit", ["COMMIT"]),
        ("mysql", "select '\\'; commit', \"; commit\" # ; commit", []),
        ("mysql", "truncate t; lock tables t write", ["TRUNCATE", "LOCK"]),
        ("mysql", "begin not atomic if 1 then do 1; end if; end; begin", ["BEGIN"]),
        ("mysql", "SET @@session.autocommit = 1", ["SET"]),
        ("mysql", "create temporary table t (a int); drop temporary table t; checksum table t", []),
    ],
)
def test_transaction_control(dialect: str, sql: str, keywords: list[str]) -> None:
    assert [
        *filter(None, (find_control(each, dialect) for each in split(sql, dialect)))
    ] == keywords


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("select 1; INSERT into t values (1)", True),
        ('with a as (update "t" as x set b = 1 returning b) select * from a', True),
        ("with a as (select 1) delete from t", True),
        ('with a as (select 1) update only "Order Lines" as x set b = 1', True),
        ("with a as (select replace(b, 'c', 'd') from t) select * from a for update of a", False),
        ("explain (analyze, buffers) insert into t values (1)", True),
        ("explain insert into t values (1); explain analyze select 1", False),
        ("with a as (select 'delete from' from t for update) select * from a", False),
        ("set time zone 'UTC'; pragma foreign_keys = on; begin", False),
    ],
)
def test_writes(sql: str, expected: bool) -> None:
    assert any(map(is_write, split(sql, "postgresql"))) == expected


def test_targets() -> None:
    assert find_target("INSERT IGNORE INTO `shop`.`Orders` (a) values (1)") == ("shop", "Orders")
    assert find_target("delete from orders") == (None, "orders")
    assert find_target("select * from orders") is None
