"""Steps that commit with the user's rows, in SQLite."""

import asyncio
import sqlite3
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing, nullcontext, suppress
from contextvars import Context
from pathlib import Path
from threading import Barrier
from typing import Any

import pytest
from sqlalchemy import NullPool, create_engine, event, text
from sqlalchemy.ext.asyncio import (
    AsyncEngine,
    AsyncSession,
    async_sessionmaker,
    create_async_engine,
)
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from perdure import (
    PauseForPeople,
    Retry,
    Service,
    TerminalError,
    create_step_table,
    resource,
    step,
    sync,
)
from perdure.sdk.steps.once.transactions import Record, Recorded, current_record, in_transaction
from perdure.testing import Durable, Stuck

_INSERT = "insert into orders (item) values ('{}') returning id"
files = list[Path]()  # of the test's database
calls = list[str]()  # of the functions of steps
sessions = sessionmaker()
async_sessions = async_sessionmaker()


def connect() -> sqlite3.Connection:
    return sqlite3.connect(files[-1])


def connect_in_autocommit() -> sqlite3.Connection:
    return sqlite3.connect(files[-1], isolation_level=None)


@pytest.fixture(autouse=True)
def database(tmp_path: Path) -> Iterator[None]:
    files.append(tmp_path / "shop.db")
    calls.clear()
    with closing(connect()) as db:
        db.execute("create table orders (id integer primary key, item text unique)")
    sessions.configure(bind=create_engine(f"sqlite:///{files[-1]}", poolclass=NullPool))
    url = f"sqlite+aiosqlite:///{files[-1]}"
    async_sessions.configure(bind=create_async_engine(url, poolclass=NullPool))
    create_step_table(connect)
    yield
    files.pop()


def read(column: str, table: str = "orders") -> list[Any]:
    with closing(connect()) as db:
        return [row[0] for row in db.execute(f"select {column} from {table}")]


@step(once=connect)
def book(db: sqlite3.Connection, item: str) -> int:
    calls.append(item)
    found: int = db.execute(_INSERT.format(item)).fetchone()[0]
    return found


@step(once=connect_in_autocommit)
def book_in_autocommit(db: sqlite3.Connection, item: str) -> int:
    return book.function.__wrapped__(db, item)  # type: ignore[attr-defined,no-any-return]


@step(once=sessions)
def book_in_session(db: Session, item: str) -> int:
    calls.append(item)
    found: int = db.execute(text(_INSERT.format(item))).scalar_one()
    return found


@step(once=async_sessions)
async def book_in_async_session(db: AsyncSession, item: str) -> int:
    calls.append(item)
    found: int = (await db.execute(text(_INSERT.format(item)))).scalar_one()
    return found


shop = Service("Shop", elsewhere=True)
STEPS = {
    each.name: each for each in (book, book_in_autocommit, book_in_session, book_in_async_session)
}


@shop.handler
async def buy(item: str, how: str = "book") -> int:
    return await STEPS[how](item)


@pytest.mark.slow
@pytest.mark.parametrize("how", STEPS)
def test_each_crash_leaves_one_row(durable: Durable, how: str) -> None:
    runs = 0
    for run in durable.crashes(buy, "tea", how):
        runs += 1
        assert run.result == 1
        assert read("item") == ["tea"]
        assert [name.split()[0] for name in read("name", "perdure_steps")] == [how]
        assert len(calls) == 1  # also if the crash came after the commit
        with closing(connect()) as db:
            db.executescript("delete from orders; delete from perdure_steps")
        calls.clear()
    assert runs == 4  # at the announcement, the result and the output, and without a crash


def test_failed_step_leaves_nothing(durable: Durable) -> None:
    @step(once=connect, final=(ValueError,))
    def fail(db: sqlite3.Connection, is_final: bool) -> None:
        db.execute(_INSERT.format("milk"))
        calls.append("milk")
        if is_final or len(calls) == 1:
            raise (ValueError if is_final else OSError)("no milk")

    @shop.handler
    async def drink(is_final: bool) -> None:
        await fail(is_final)

    with pytest.raises(TerminalError, match="no milk"):
        _ = durable.run(drink, True).result
    assert read("item") == read("id", "perdure_steps") == []
    calls.clear()
    assert durable.run(drink, False).result is None
    assert (len(calls), read("item")) == (2, ["milk"])


@pytest.mark.long
def test_violated_constraint_of_the_user_is_no_earlier_try(durable: Durable) -> None:
    assert durable.run(buy, "tea").result == 1
    with pytest.raises(Stuck, match="UNIQUE constraint failed"):
        _ = durable.run(buy, "tea").result


def test_steps_at_the_same_time_have_rows_of_their_own(durable: Durable) -> None:
    @shop.handler
    async def buy_all(items: list[str]) -> list[int]:
        return await asyncio.gather(*map(book, items))

    assert sorted(durable.run(buy_all, ["tea", "milk", "salt"]).result) == [1, 2, 3]
    durable.serve(shop, replay="each")  # as with services that get no acknowledgement
    assert durable.run(buy_all, ["rice", "figs"]).result in ([4, 5], [5, 4])


def test_stub_gets_no_connection(durable: Durable) -> None:
    booked = durable.stub(book, 7)
    assert durable.run(buy, "tea").result == 7
    assert booked.calls == [("tea",)]
    assert read("id") == read("id", "perdure_steps") == []


def test_outside_of_handlers_it_is_a_transaction() -> None:
    assert asyncio.run(book("tea")) == 1
    assert asyncio.run(book_in_async_session("milk")) == 2
    with pytest.raises(sqlite3.IntegrityError):
        asyncio.run(book("milk"))
    assert read("item") == ["tea", "milk"]
    assert read("id", "perdure_steps") == []


def test_handlers_without_await_have_it_too(durable: Durable) -> None:
    @sync.step(once=sessions)
    def note(db: Session, item: str) -> int:
        found: int = db.execute(text(_INSERT.format(item))).scalar_one()
        return found

    @sync.Service("Notes", elsewhere=True).handler
    def main(item: str) -> int:
        return note(item) + note(f"more {item}")

    assert durable.run(main, "tea").result == 3
    assert len(read("id", "perdure_steps")) == 2


def test_second_try_waits_for_the_first() -> None:
    """As after a process that was paused, and goes on beside its successor."""
    both = Barrier(2)

    def work(db: sqlite3.Connection) -> str:
        calls.append("work")
        return "done"

    function = in_transaction(work, connect)

    def run(_: int) -> Recorded:
        current_record.set(Record("inv_1/2/3", "work", str.encode, lambda: None))
        both.wait()
        found: Recorded = function()
        return found

    with ThreadPoolExecutor(2) as threads:
        assert [*threads.map(run, range(2))] == [Recorded(b"done")] * 2
    assert calls == ["work"]


def test_session_of_a_shared_resource(durable: Durable) -> None:
    @resource
    async def engine() -> AsyncIterator[AsyncEngine]:
        made = create_async_engine(f"sqlite+aiosqlite:///{files[-1]}", poolclass=NullPool)
        yield made
        await made.dispose()

    @asynccontextmanager
    async def session() -> AsyncIterator[AsyncSession]:
        async with AsyncSession(await engine()) as db:
            yield db

    @step(once=session)
    async def note(db: AsyncSession, item: str) -> None:
        await db.execute(text(_INSERT.format(item)))

    @shop.handler
    async def buy_with_resource() -> None:
        await note("tea")

    assert durable.run(buy_with_resource).result is None
    assert (read("item"), len(read("id", "perdure_steps"))) == (["tea"], 1)


@pytest.mark.long
def test_missing_table_is_explained(durable: Durable) -> None:
    with closing(connect()) as db:
        db.execute("drop table perdure_steps")
    with pytest.raises(Stuck, match=r"no table perdure_steps. Create it with .*create_step_table"):
        _ = durable.run(buy, "tea").result
    create_step_table(sessions)
    asyncio.run(create_step_table(async_sessions))  # it exists
    assert durable.run(buy, "tea").result == 1


def test_session_refuses_a_commit(durable: Durable) -> None:
    @step(once=sessions, retry=Retry(tries=1))
    def commit(db: Session) -> None:
        with db.begin_nested():
            db.execute(text(_INSERT.format("tea")))
        db.commit()

    @shop.handler
    async def use_session() -> None:
        await commit()

    with pytest.raises(Stuck, match=r"calls `commit\(\)`.*Remove that call"):
        _ = durable.run(use_session).result
    assert read("id") == read("id", "perdure_steps") == []


def test_commit_of_the_function_pauses_the_invocation(durable: Durable) -> None:
    @step(once=connect)
    def commit(db: sqlite3.Connection) -> None:
        calls.append("commit")
        db.commit()

    @shop.handler
    async def use_connection() -> None:
        await commit()

    with pytest.raises(Stuck, match=r"runs COMMIT.*Remove that call"):
        _ = durable.run(use_connection).result
    assert (calls, read("id", "perdure_steps")) == (["commit"], [])


def test_caught_rollback_is_retried_before_it_pauses(durable: Durable) -> None:
    """The cause may have been a deadlock, which the next attempt doesn't run into."""

    @step(once=connect)
    def lose(db: sqlite3.Connection, item: str, losses: int) -> None:
        calls.append(item)
        for _ in range(2 if calls.count(item) <= losses else 1):
            with suppress(sqlite3.IntegrityError):
                db.execute("insert or rollback into orders (item) values (?)", [item])
        db.execute("insert into orders (item) values (?)", [f"more {item}"])

    @shop.handler
    async def lose_transaction(item: str, losses: int) -> None:
        await lose(item, losses)

    assert durable.run(lose_transaction, "tea", 2).result is None
    with pytest.raises(Stuck, match="rolled back, closed or aborted"):
        _ = durable.run(lose_transaction, "milk", 3).result
    assert sorted(read("item")) == ["more tea", "tea"]


@pytest.mark.parametrize("options", [{"retry": Retry(tries=1)}, {"final": OSError}])
def test_step_in_doubt_pauses_instead_of_failing(durable: Durable, options: Any) -> None:
    """The commit succeeds, but its response is lost, and the database goes down."""
    outage = list[bool]()

    class Vanishing(sqlite3.Connection):
        def commit(self) -> None:
            super().commit()
            outage.append(True)
            raise OSError("the connection is lost")

    def connect_unless_down() -> sqlite3.Connection:
        if outage:
            raise OSError("the database is down")
        return sqlite3.connect(files[-1], factory=Vanishing)

    @step(once=connect_unless_down, **options)
    def note(db: sqlite3.Connection) -> None:
        db.execute(_INSERT.format("tea")).fetchall()

    @Service("Doubts", elsewhere=True).handler
    async def main() -> None:
        await note()

    with pytest.raises(Stuck, match=r"may have committed.*connection is lost"):
        _ = durable.run(main).result
    assert read("item") == ["tea"]
    with pytest.raises(TerminalError, match="the database is down"):  # it has never connected
        _ = durable.run(main).result


def test_error_after_the_commit_is_only_logged(
    durable: Durable, caplog: pytest.LogCaptureFixture
) -> None:
    @step(once=sessions, retry=Retry(tries=1))
    def note(db: Session) -> int:
        event.listen(db, "after_commit", lambda _: 1 / 0)
        found: int = db.execute(text(_INSERT.format("tea"))).scalar_one()
        return found

    @shop.handler
    async def fail_after_commit() -> int:
        return await note()

    assert durable.run(fail_after_commit).result == 1
    assert read("item") == ["tea"]
    assert "ZeroDivisionError" in caplog.text


def test_shared_connection_is_refused() -> None:
    """The second step would commit half of the first one."""

    def run(id: str, function: Any) -> Any:
        current_record.set(Record(id, id, str.encode, lambda: None))
        return in_transaction(function, lambda: nullcontext(shared))()

    def first(db: sqlite3.Connection) -> str:
        with pytest.raises(PauseForPeople, match="another step is using its connection"):
            Context().run(run, "second", lambda _: "second")
        return "first"

    with closing(connect()) as shared:
        assert run("first", first) == Recorded(b"first")
    assert read("id", "perdure_steps") == ["first"]


def test_wrong_connections_are_refused() -> None:
    @asynccontextmanager
    async def open_nothing() -> AsyncIterator[int]:
        yield 1

    def open_plain() -> sqlite3.Connection:
        with closing(connect()) as db:
            return db

    def plain(_: Any) -> None: ...

    async def waiting(_: Any) -> None: ...

    for function, maker, reason in (
        (plain, async_sessions, "a synchronous function needs a synchronous session"),
        (waiting, open_plain, "an async function needs an async session or connection"),
        (waiting, open_nothing, "returned 1, but only sqlalchemy, psycopg"),
    ):
        with pytest.raises(TypeError, match=reason):
            asyncio.run(step(once=maker)(function)())  # type: ignore[call-overload]


@pytest.mark.long
def test_kills_between_commit_and_record() -> None:
    command = [sys.executable, "-m", "tests.sdk.once_crashes", "sqlite3", "--kills", "12"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    item: Mapped[str]


def test_row_as_result_pauses_with_its_line(durable: Durable) -> None:
    """A repetition would return a row again."""

    @step(once=sessions, retry=Retry(tries=1))
    def book_row(db: Session, item: str):  # type: ignore[no-untyped-def]
        calls.append(item)
        order = Order(item=item)
        db.add(order)
        return order

    @shop.handler
    async def order_row() -> int:
        await book_row("tea")
        return 1

    expected = r"step book_row \(test_once.py:\d+\) was rolled back: its result .* type Order"
    with pytest.raises(Stuck, match=expected):
        _ = durable.run(order_row).result
    assert (calls, read("item")) == (["tea"], [])


def test_declared_row_is_refused_with_its_line() -> None:
    def book_row(db: Session) -> Order:
        raise AssertionError

    with pytest.raises(TypeError, match=r"book_row \(test_once.py:\d+\): the type of the result"):
        step(once=sessions)(book_row)


def test_rejected_commit_fails_the_step(durable: Durable) -> None:
    """SQLite keeps the transaction open, and the lookup must not mistake its row for a result."""
    engine = create_engine(f"sqlite:///{files[-1]}")
    with engine.connect() as kept:
        kept.exec_driver_sql("pragma foreign_keys = on")
        kept.exec_driver_sql(
            "create table lines (order_id references orders deferrable initially deferred)"
        )

        @step(once=lambda: nullcontext(kept), retry=Retry(tries=1))
        def add_line(db: Any) -> None:
            db.execute(text("insert into lines values (7)"))

        @shop.handler
        async def break_constraint() -> None:
            await add_line()

        with pytest.raises(TerminalError, match="FOREIGN KEY"):
            _ = durable.run(break_constraint).result
    engine.dispose()
    assert read("id", "perdure_steps") == []


def test_sqlite_without_a_journal_is_refused() -> None:
    def connect_without_journal() -> sqlite3.Connection:
        db = connect()
        db.execute("pragma journal_mode = off")
        return db

    function = in_transaction(lambda _: "", connect_without_journal)
    current_record.set(Record("inv_1/2/3", "work", str.encode, lambda: None))
    with pytest.raises(PauseForPeople, match="journal_mode"):
        function()


def test_pool_may_hand_on_a_connection_right_after_the_commit() -> None:
    engine = create_engine(f"sqlite:///{files[-1]}", pool_size=1, max_overflow=0)
    first, results = sessionmaker(engine), list[Any]()

    def run(id: str, connect: Any) -> None:
        current_record.set(Record(id, "work", str.encode, lambda: None))
        results.append(in_transaction(lambda _: id, connect)().content)

    @event.listens_for(first, "after_transaction_end")
    def run_second(_: Any, transaction: Any) -> None:
        if transaction.parent is None:
            Context().run(run, "second", sessionmaker(engine))

    try:
        Context().run(run, "first", first)
    finally:
        engine.dispose()
    assert results == [b"second", b"first"]
