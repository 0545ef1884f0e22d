"""A handler that would produce a wrong result is paused first, in production as in development."""

import asyncio
import copy
import gzip
import logging
import os
import pickle
import random
import secrets
import shutil
import socket
import sqlite3
import subprocess
import threading
import time
import uuid
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext, suppress
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from decimal import Decimal
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from time import time as imported_time

import cloudpickle
import pytest
from tests.sdk.handler_runs import make
from tests.sdk.simulated_server import SimulatedServer

import perdure
from perdure import (
    Object,
    Service,
    State,
    TerminalError,
    Workflow,
    handler,
    mapping,
    state,
    step,
    sync,
)
from perdure.embed.testing.errors import ReplayDiffers, Stuck
from perdure.sdk.detectors import guard
from perdure.sdk.runtime.clock_guard import importing_program

done = []


@step
async def do(action: object) -> None:
    done.append(action)


@pytest.fixture(params=["production", "development"], autouse=True)
def mode(request, durable):
    done.clear()
    with guard.paused() if request.param == "production" else nullcontext():
        yield request.param


class Program:
    """A handler whose ``body`` a test can replace, which stands for a deploy."""

    def __init__(self, durable, body, **options):
        service, self.body, self.durable = Service("Shop", elsewhere=True), body, durable

        @service.handler
        async def buy():
            return await self.body()

        durable.serve(service, **options)
        self.handler, self.run = buy, durable.start(buy)

    def resume(self, body):
        self.body = body
        self.durable.client.invocation(self.handler, self.run.id).resume()
        return self.run.result


def assert_stops(run, pattern):
    with pytest.raises(Stuck, match=pattern):
        _ = run.result


# --- Clocks and random values ---------------------------------------------------------------------

with importing_program():

    @dataclass
    class Stamped:
        at: datetime = field(default_factory=datetime.now)


READINGS = [
    *(lambda: time.time(), lambda: time.time_ns(), lambda: imported_time(), lambda: Stamped()),
    *(
        lambda: time.strftime("%X"),
        lambda: time.gmtime(),
        lambda: datetime.now(UTC),
        lambda: date.today(),
    ),
    *(
        lambda: random.random(),
        lambda: random.choice("ab"),
        lambda: random.Random(),
        lambda: os.urandom(1),
    ),
    *(lambda: uuid.uuid4(), lambda: uuid.uuid1(), lambda: secrets.token_hex()),
]


@pytest.mark.parametrize("read", READINGS, ids=range(len(READINGS)))
def test_clock_or_random_value_stops_the_handler(durable, read):
    for _ in range(3_000):  # Python specializes code that runs often
        read()

    async def body():
        with suppress(Exception):
            read()
        await do("after")

    assert_stops(Program(durable, body).run, r"test_stops.py:\d+ in <lambda> is not determ.*PY0002")
    assert done == []


def test_secrets_come_from_a_step(durable):
    async def before():
        await do("first")
        return secrets.token_hex()

    async def after():
        await do("first")
        return len(await step(secrets.token_hex)())

    program = Program(durable, before)
    assert_stops(program.run, r"replay\. Generate secrets in a function with @step")
    assert (program.resume(after), done) == (64, ["first"])


def test_deterministic_uses_and_logging_keep_working(durable):
    log = logging.getLogger("stops")
    log.addFilter(lambda _: uuid.uuid4())

    async def body():
        log.warning("a filter may draw values")
        return (
            time.gmtime(0).tm_year,
            time.strftime("%Y", time.gmtime(0)),
            random.Random(7).random(),
        )

    assert Program(durable, body).run.result == [1970, "1970", random.Random(7).random()]


def test_code_that_the_journal_is_past_is_not_refused(durable):
    async def before():
        await do("first")
        await perdure.signal("go", int)

    async def after():
        time.time()
        await before()

    program = Program(durable, before, replay="never")
    durable.advance(days=1)
    program.body = after
    program.run.signal("go", 1)
    assert program.run.result is None


def test_status_groups_the_pauses_by_their_line(durable):
    async def body():
        await do(uuid.uuid4())

    program = Program(durable, body)
    for run in (program.run, durable.start(program.handler)):
        assert_stops(run, "PY0002")
    status = durable._do(durable._engine.admin.request("GET", "/perdure/cluster", b"", {})).decode()
    line = body.__code__.co_firstlineno + 1
    assert f"at least 2 invocations of Shop/buy because of PY0002 at test_stops.py:{line}" in status


def test_other_code_gets_the_originals(durable):
    _ = Program(durable, lambda: do(1)).run.result
    assert type(time.time) is type(datetime.now) is type(random.random) is type(len)
    assert cloudpickle.loads(cloudpickle.dumps([time, random])) == [time, random]
    factory = Stamped.__dataclass_fields__["at"].default_factory
    assert pickle.loads(pickle.dumps(copy.deepcopy(factory)))() <= datetime.now()
    assert pickle.loads(pickle.dumps([open, imported_time])) == [open, time.time]


def test_monotonic_deadline_expires_although_the_handler_is_replayed(durable):
    async def body():
        deadline = time.monotonic() + 3_500
        while time.monotonic() < deadline:
            await do("poll")
            await asyncio.sleep(1_000)
        await do(round(time.monotonic() - deadline, -2))
        await asyncio.sleep(1_000)

    assert Program(durable, body, replay="each").run.result is None
    assert done == ["poll"] * 4 + [500]


def test_monotonic_clock_counts_a_wait_for_a_signal(durable):
    async def body():
        started = time.perf_counter_ns()
        await perdure.signal("go", int)
        return (time.perf_counter_ns() - started) // (86_400 * 10**9)

    program = Program(durable, body, replay="each")
    durable.advance(days=2, seconds=1)
    program.run.signal("go", 1)
    assert program.run.result == 2


@pytest.mark.parametrize("seed", range(12))
def test_replays_repeat_the_monotonic_clock(seed):
    durations = defaultdict(set)

    async def measure(task):
        for number in range(3):
            started = time.monotonic()
            await (do(task) if (seed + number) % 2 else asyncio.sleep(1))
            elapsed = time.monotonic() - started
            await do(elapsed)
            durations[task, number].add(elapsed)

    @make
    async def main() -> None:
        await asyncio.gather(measure("a"), measure("b"))

    server = SimulatedServer(main.run, seed, cut=0.03, close=0.3)
    asyncio.run(server.run_on_loop())
    assert not server.errors and all(len(each) == 1 for each in durations.values())


def test_arguments_that_differ_in_each_replay_stop_the_handler(durable):
    codes = count()

    async def body():
        await do(code := next(codes))
        await asyncio.sleep(3_600)
        await do(code)

    assert_stops(Program(durable, body, replay="each").run, 'to step "do" in each replay.*PY0002')
    assert done == [0]


def test_fixture_reports_such_arguments_without_a_suspension(durable):
    codes = count()
    with pytest.raises(ReplayDiffers, match="in each replay"):
        _ = Program(durable, lambda: do(next(codes))).run.result


@pytest.mark.filterwarnings("ignore:perdure.changed-arguments")
@pytest.mark.parametrize(
    "make_argument",
    [
        lambda number: min(number, 1),  # a setting that changes once
        lambda number: {"accept": "json", "Traceparent": number},
        lambda number: [datetime.fromtimestamp(number, UTC)],
    ],
)
def test_other_differences_do_not(durable, make_argument):
    replays = count()

    async def body():
        await do(make_argument(next(replays)))
        await asyncio.sleep(3_600)

    assert Program(durable, body, replay="each").run.result is None


# --- Side effects ---------------------------------------------------------------------------------


@pytest.fixture
def listener():
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server


def connect(_, address):
    with socket.socket() as connection:
        connection.connect(address)


EFFECTS = {
    "open": lambda path, _: open(path, mode="a"),  # noqa: SIM115 - it never opens
    "pathlib": lambda path, _: path.write_text(""),
    "gzip": lambda path, _: gzip.open(path, "wb"),  # noqa: SIM115
    "sqlite": lambda path, _: sqlite3.connect(path),
    "process": lambda path, _: subprocess.run(["touch", path], check=True),
    "system": lambda path, _: os.system(f"touch {path}"),
    "connect": connect,
    "lookup": lambda _, address: socket.create_connection(address),
}


@pytest.mark.parametrize("name", EFFECTS)
def test_side_effect_stops_the_handler_first(durable, tmp_path, listener, name):
    path, address = tmp_path / "file", listener.getsockname()

    async def body():
        with suppress(Exception):
            EFFECTS[name](path, address)
        await do("after")

    assert_stops(Program(durable, body).run, r"test_stops.py:\d+ in .* into a function .*PY0003")
    assert not path.exists() and done == []


def in_pool(job, *args):
    with ThreadPoolExecutor(1) as pool, suppress(Exception):
        return pool.submit(job, *args).result()


def in_thread(job, *args):
    def quietly():
        with suppress(Exception):
            job(*args)

    (thread := threading.Thread(target=quietly)).start()
    thread.join()


@pytest.fixture
def production(mode):
    """Development refuses the thread itself."""
    with guard.paused() if mode != "production" else nullcontext():
        yield


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("name", ["pathlib", "process", "lookup"])
@pytest.mark.parametrize("delegate", [in_pool, in_thread])
def test_side_effect_in_a_thread_stops_the_handler_first(
    durable, production, tmp_path, listener, delegate, name, is_async
):
    path, shop = tmp_path / "file", Service("Shop", elsewhere=True)

    def buy():
        if not done:
            delegate(EFFECTS[name], path, listener.getsockname())
            return do("fallback")
        return do("fixed")

    async def buy_async():
        return await buy()

    declared = shop.handler(name="buy")(buy_async if is_async else lambda: sync.wait(buy()))
    durable.serve(shop)
    assert_stops(
        run := durable.start(declared), r"test_stops.py:\d+ in in_.* uses a thread.*PY0003"
    )
    done.append("deploy")
    durable.client.invocation(declared, run.id).resume()
    assert (run.result, done, path.exists()) == (None, ["deploy", "fixed"], False)


def test_job_may_be_a_function_of_the_standard_library(durable, production, tmp_path):
    async def body():
        in_pool((tmp_path / "file").write_text, "")

    assert_stops(Program(durable, body).run, "uses a thread that opens .*PY0003")


def test_computation_and_logging_may_use_threads(durable, production, tmp_path):
    class Shipper(logging.Handler):
        def emit(self, record):
            in_pool((tmp_path / "log").write_text, record.msg)

    (log := logging.Logger("shipped")).addHandler(Shipper())

    async def body():
        log.warning("paid")
        return in_pool(sum, [1, 2])

    assert (Program(durable, body).run.result, (tmp_path / "log").read_text()) == (3, "paid")


def test_thread_that_the_journal_is_past_is_not_refused(durable, production, tmp_path):
    async def before():
        await do("first")
        await perdure.signal("go", int)

    async def after():
        in_pool((tmp_path / "file").write_text, "")
        await before()

    program = Program(durable, before, replay="never")
    durable.advance(days=1)
    program.body = after
    program.run.signal("go", 1)
    assert program.run.result is None


REMOVALS = {
    "remove": lambda path: os.remove(path),
    "unlink": lambda path: path.unlink(),
    "replace": lambda path: path.replace(path.with_name("done")),
    "move": lambda path: shutil.move(path, path.with_name("done")),
    "rmtree": lambda path: shutil.rmtree(path.parent),
}


@pytest.mark.parametrize("name", REMOVALS)
def test_file_is_removed_only_in_a_step(durable, tmp_path, name):
    (path := tmp_path / "file").touch()

    async def before():
        REMOVALS[name](path)

    async def after():
        await step(lambda: bool(REMOVALS[name](path)))()

    program = Program(durable, before)
    assert_stops(program.run, r"test_stops.py:\d+ in .* into a function with @step")
    assert path.exists()
    program.resume(after)
    assert not path.exists()


def test_replay_does_not_remove_what_a_step_has_created(durable, tmp_path):
    folder = tmp_path / "work"

    async def body():
        shutil.rmtree(folder, ignore_errors=True)
        await step(folder.mkdir)()
        await asyncio.sleep(3_600)

    with guard.paused():
        assert_stops(Program(durable, body, replay="each").run, "has been created since.*PY0003")
    assert folder.exists()


def test_temporary_directory_may_clean_up_in_production(durable, tmp_path):
    async def body():
        with TemporaryDirectory(dir=tmp_path):
            await do("work")

    with guard.paused():
        assert Program(durable, body).run.result is None


def test_log_handler_may_open_files_and_connections(durable, tmp_path, listener):
    class Shipper(logging.Handler):
        def emit(self, record):
            Path(tmp_path, "log").write_text(record.msg)
            connect(None, listener.getsockname())

    log = logging.Logger("shipped")
    log.addHandler(Shipper())

    async def body():
        log.warning("bought")

    assert Program(durable, body).run.result is None
    assert (tmp_path / "log").read_text() == "bought"


@pytest.mark.parametrize("ending", ["step", "signal", "error"])
def test_request_on_an_open_connection_is_not_repeated(durable, listener, ending):
    async def body():
        connection.sendall(b"charge")
        if ending == "error":
            raise KeyError
        await (do("after") if ending == "step" else perdure.signal("go", int))
        await asyncio.sleep(3_600)

    with socket.create_connection(listener.getsockname()) as connection:
        program = Program(durable, body, replay="each")
        with suppress(Stuck):
            program.run.signal("go", 1)
        assert_stops(program.run, "uses an open connection.*PY0003")
    with closing(listener.accept()[0]) as peer:
        assert peer.recv(100) == b"charge"


# --- Missing awaits -------------------------------------------------------------------------------


@step
async def is_fraud() -> bool:
    return False


async def refund_if_step():
    if is_fraud():
        await do("refund")


async def refund_unless_signal():
    is_approved = perdure.signal("approved", bool)
    if not is_approved:
        return
    await do("refund")


async def refund_if_awakeable():
    approval = perdure.awakeable(bool)
    await step(str)(approval.id)
    if approval:
        await do("refund")


async def mail_a_future():
    verdict = is_fraud()
    await do(f"The verdict is {verdict}")


@pytest.mark.parametrize(
    "body", [refund_if_step, refund_unless_signal, refund_if_awakeable, mail_a_future]
)
def test_pending_result_as_a_value_stops_the_handler(durable, body):
    assert_stops(Program(durable, body).run, rf"in {body.__name__} .* Add `await`.*PY0010")
    assert done == []


def test_handler_continues_once_the_await_is_added(durable):
    async def fixed():
        return await is_fraud()

    program = Program(durable, refund_if_step)
    assert_stops(program.run, "PY0010")
    assert program.resume(fixed) is False


def test_promise_as_a_condition_stops_the_handler(durable):
    class Review(Workflow, elsewhere=True):
        approved = perdure.promise(bool)

        @handler
        async def run(self) -> None:
            if self.approved:
                await do("ship")

    durable.serve(Review)
    assert_stops(durable.start(Review("a").run), "PY0010")


def test_future_that_is_awaited_later_may_be_tested(durable):
    def describe(future):
        return f"{future}" if future else "none"

    async def body():
        if pending := is_fraud():
            describe(pending)
            await pending
        assert pending
        optional = is_fraud()
        await (optional or is_fraud())
        cache = {"a": is_fraud()}
        if cache.get("a"):
            await cache["a"]
        await asyncio.gather(*[each for each in (is_fraud(), None) if each])
        await asyncio.gather(*filter(None, (is_fraud(), None)))
        halt = perdure.signal("halt", bool)
        await asyncio.wait([halt], timeout=1)
        return "optional" if halt else "absent"

    assert Program(durable, body).run.result == "optional"


def test_send_through_super_stops_the_handler(durable):
    class Account(Object, elsewhere=True):
        @handler
        async def pay(self) -> None: ...

    class Premium(Account, elsewhere=True):
        @handler
        async def pay(self) -> None:
            await do("bonus")
            super().pay.send()

    durable.serve(Premium)
    assert_stops(durable.start(Premium("a").pay), "always runs the override")
    assert done == ["bonus"]


# --- Changes --------------------------------------------------------------------------------------


@dataclass
class Part:
    left: int
    tags: list[str] = field(default_factory=list)


class Store(Object, elsewhere=True):
    parts = mapping(Part)
    sold = mapping(Part)
    names = state(factory=list[str])
    votes: State[defaultdict[str, int]] = state(factory=lambda: defaultdict(int))
    untyped = state(factory=dict)

    @handler
    async def fill(self) -> None:
        self.parts["wheel"], self.names = Part(1, ["b", "a"]), ["b", "a"]

    @handler
    async def forget(self) -> None:
        part = await self.parts.get("wheel")
        part.left -= 1
        await do("ship")

    @handler
    async def decline(self) -> int:
        part = await self.parts.get("wheel")
        part.left -= 2
        await do("check")
        if part.left >= 0:
            self._save(part)
        return part.left

    def _save(self, part):
        self.parts["wheel"] = part

    @handler
    async def sell(self) -> None:
        part = await self.parts.get("wheel")
        part.tags.sort()
        await do("sorted")
        part.left = 0
        self.sold["wheel"] = part

    @handler(shared=True)
    async def append(self) -> None:
        self.names.append("c")
        await do("appended")

    @handler(shared=True)
    async def assign(self) -> None:
        with suppress(Exception):
            self.names = []

    @handler(shared=True)
    async def read(self) -> list:
        self.names.sort()
        return [self.names, self.votes["tea"]]

    @handler
    async def count(self) -> None:
        self.uses = 1

    @handler
    async def number(self) -> None:
        self.untyped[7] = "paid"


@pytest.mark.parametrize(
    ("name", "pattern"),
    [
        ("forget", r"in forget reads a value from Store.parts, .*PY0004"),
        ("append", r"append \(test_stops.py:\d+\) modified Store.names, .*PY0004"),
        ("assign", r"can't be written by a shared handler .*PY0004"),
        ("count", r"in count sets Store.uses, which isn't state.*PY0004"),
        ("number", r"gives Store.untyped .* keys of a dict .*PY0001"),
    ],
)
def test_change_that_would_be_lost_stops_the_handler(durable, name, pattern):
    durable.serve(Store)
    _ = durable.run(Store("a").fill).result
    run = durable.start(getattr(Store("a"), name))
    assert_stops(run, pattern)
    assert done == [] and not any("do" in each.split() for each in run.journal)


@pytest.mark.parametrize(
    ("name", "result"), [("decline", -1), ("sell", None), ("read", [["a", "b"], 0])]
)
def test_harmless_change_does_not(durable, name, result):
    durable.serve(Store, replay="each")
    _ = durable.run(Store("a").fill).result
    assert durable.run(getattr(Store("a"), name)).result == result


def test_private_attribute_that_another_handler_reads_is_refused():
    with pytest.raises(
        TypeError, match=r"Order.run assigns _status and Order.status reads .*PY0004"
    ):

        class Order(Workflow, elsewhere=True):
            _status = "new"

            @handler
            async def run(self) -> None:
                self._advance()

            def _advance(self):
                self._status += "!"

            @handler
            async def status(self) -> str:
                return self._status


def test_private_cache_is_accepted(durable):
    class Prices(Object, elsewhere=True):
        _rates = None

        def rates(self):
            if self._rates is None:
                self._rates = {"tea": 2}
            return self._rates

        @handler
        async def one(self) -> int:
            return self.rates()["tea"]

        @handler
        async def two(self) -> int:
            return 2 * self.rates()["tea"]

    durable.serve(Prices)
    assert durable.run(Prices("a").two).result == 4


@dataclass
class Profile:
    id: uuid.UUID = field(default_factory=uuid.uuid4)


DEFAULTS = [
    *(uuid.uuid4, datetime.now, time.time, Profile, perdure.now),
    *(lambda: str(perdure.uuid4()), lambda: secrets.token_hex(), lambda: {"at": time.time_ns()}),
]


@pytest.mark.parametrize("factory", DEFAULTS, ids=range(len(DEFAULTS)))
def test_random_default_is_stored_when_it_is_first_read(durable, factory):
    class Customer(Object, elsewhere=True):
        account = state(factory=factory)

        @handler
        async def top_up(self, resets: bool = False) -> None:
            if resets:
                del self.account
            await do(repr(self.account))
            await asyncio.sleep(3_600)
            await do(repr(self.account))

    durable.serve(Customer, replay="each")
    for resets in (False, False, True, False):
        _ = durable.run(Customer("a").top_up, resets).result
    assert done[0] != done[4] and done == [done[0]] * 4 + [done[4]] * 4


def test_configured_default_stays_current(durable):
    seats = [5]

    class Account(Object, elsewhere=True):
        limit = state(factory=lambda: seats[0])

        @handler
        async def read(self) -> int:
            return self.limit

    durable.serve(Account)
    assert durable.run(Account("a").read).result == 5
    seats[0] = 10
    assert durable.run(Account("a").read).result == 10


@step
def discount(part: Part) -> None:
    done.append("discount")
    part.left -= 1


@step
def sign(headers: dict) -> None:
    headers["authorization"] = "secret"


@step
def first(items) -> int:
    return next(items)


@step(process=True)
def discount_in_a_process(part: Part) -> None:
    part.left -= 1


async def use_it_after_a_process():
    await discount_in_a_process(part := Part(5))
    return part.left


async def use_the_argument():
    await discount(part := Part(5))
    return part.left


async def use_the_rest():
    items = iter([1, 2])
    return await first(items), [*items]


def use_it_in_a_thread():
    parts = [Part(5)]
    sync.wait(discount(parts[0]))
    return parts[0].left


async def drop_the_arguments():
    headers, tags = {"accept": "json"}, ["kept"]
    await sign(headers)
    await sign({"tags": tags})
    return await first(each for each in (1, 2)), tags


@pytest.mark.parametrize(
    "function",
    [
        use_the_argument,
        use_the_rest,
        use_it_in_a_thread,
        use_it_after_a_process,
    ],
)
def test_step_that_changes_a_held_argument_is_recorded_and_stops(durable, function):
    service = Service("Shop", elsewhere=True)
    buy = service.handler(function)
    durable.serve(service)
    run = durable.start(buy)
    assert_stops(run, rf"in {function.__name__}, (modified|read only part).*PY0006")
    durable.client.invocation(buy, run.id).resume()
    assert run.result is not None and done.count("discount") <= 1


@pytest.mark.slow
@pytest.mark.usefixtures("in_real_processes")
def test_real_process_reports_a_changed_argument(durable):
    assert_stops(Program(durable, use_it_after_a_process).run, "PY0006")


def test_once_step_that_changes_an_argument_is_not_repeated(durable, tmp_path):
    def connect():
        return closing(sqlite3.connect(tmp_path / "shop.db"))

    perdure.create_step_table(connect)

    @step(once=connect)
    def sell(db, part: Part) -> None:
        discount.__wrapped__(part)

    async def body():
        await sell(part := Part(5))
        return part.left

    program = Program(durable, body)
    assert_stops(program.run, "PY0006")
    assert program.resume(body) == 5 and done == ["discount"]


def test_step_may_change_an_argument_that_the_handler_has_dropped(durable):
    assert Program(durable, drop_the_arguments).run.result == [1, ["kept"]]


# --- Types ----------------------------------------------------------------------------------------


def test_untyped_result_stops_only_for_a_caller_in_python(durable, mode):
    shop = Service("Shop", elsewhere=True)

    @shop.handler
    async def load() -> dict:
        return {"price": Decimal(20)}

    @shop.handler
    async def buy() -> None:
        assert perdure.invocation().headers.keys().isdisjoint(["x-perdure-typed-caller"])
        await do((await load())["price"] * 3)

    durable.serve(shop)
    assert_stops(durable.start(buy), "caller would read as another type.*PY0001")
    if mode == "production":
        assert durable.run(load).result == {"price": "20"}


def test_untyped_argument_stops_its_sender(durable):
    shop = Service("Shop", elsewhere=True)

    @shop.handler
    async def charge(item: dict) -> None:
        raise TerminalError("called")

    @shop.handler
    async def buy() -> None:
        with suppress(Exception):
            await charge({"price": Decimal(20)})

    durable.serve(shop)
    assert_stops(
        durable.start(buy), r"in buy: .*charge wouldn't receive the argument item .*PY0001"
    )
