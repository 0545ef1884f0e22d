"""``@handler.previous``: each invocation runs on the newest definition that matches its journal."""

import asyncio
import io
import logging
import sys
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from textwrap import indent
from typing import Any

import pytest

import perdure
from perdure import App, Attempt, Object, Service, TerminalError, handler, step, sync
from perdure.cli.development.debugging.session import Session
from perdure.cli.development.debugging.subject import Description, Subject
from perdure.core.clock import SystemClock
from perdure.embed.check.fetching import fetch_frames, to_recording
from perdure.embed.check.leftovers import RunningCode, find_leftovers
from perdure.embed.check.server_check import check_server
from perdure.sdk.api import middleware
from perdure.sdk.protocol.output import ClosedOutput
from perdure.sdk.serving import loaded_code
from perdure.sdk.serving.check.checker import Checker
from perdure.sdk.serving.inspection.reporting import inspect_recording
from perdure.sdk.serving.replay import Recording, ReplayResult, replay
from perdure.testing import Durable, Run

_SLEEP = "await asyncio.sleep(86400)"
_OLD = f"await charge(100); {_SLEEP}"
_NEW = f"await audit(); await charge(100); {_SLEEP}"
_APPROVAL = "await signal('approved', bool)"
_PAY = "await charge(100)"

ledger = list[object]()
tenant = ContextVar[int]("tenant")


@step
async def charge(cents: int) -> None:
    ledger.append(cents)


@step
async def audit() -> None:
    ledger.append("audit")


@dataclass
class Order:
    item: str


@dataclass
class CountedOrder:
    item: str
    count: int


class Releases:
    """Deploys one program after another to the fixture's engine."""

    def __init__(self, durable: Durable) -> None:
        self.durable = durable
        self.names: dict[str, Any] = {}
        self.codec: Any = None
        self.replay: Any = "once"
        self.uptime_s = 3600  # before a deploy crashes the engine

    def deploy(self, *bodies: str | tuple[str, str], kind: str = "async def") -> Any:
        """Deploys ``Shop/buy``. A body may come with parameters, and returns its position."""
        source = 'Shop = Service("Shop", elsewhere=True)\n'
        self.load(source + _define("@Shop.handler", kind, "buy", "", bodies))
        return self.names["buy"]

    def deploy_class(self, base: str, *bodies: str) -> Any:
        members = "paid = state(0)\n" + ("approved = promise(bool)\n" if base == "Workflow" else "")
        members += _define("@handler", "async def", "run", "self", bodies)
        self.load(f"class Shop({base}, elsewhere=True):\n{indent(members, '    ')}")
        return self.names["Shop"]

    def operate(self, run: Run[Any], operation: str) -> None:
        getattr(self.durable.client.invocation(self.names["buy"], run.id), operation)()

    def describe(self, run: Run[Any]) -> dict[str, Any]:
        return self.durable._do(self.durable._read(f"/perdure/invocations/{run.id}"))

    def fetch(self, run: Run[Any]) -> Recording:
        frames = self.durable._do(fetch_frames(self.durable._engine.admin, run.id))
        return to_recording(self.describe(run), frames)

    def check(self, run: Run[Any]) -> ReplayResult:
        return self.durable._do(replay(self.app, self.fetch(run)))

    def load(self, source: str) -> None:
        public = ("Workflow", "awakeable", "continue_as_new", "promise", "signal", "state")
        self.names = globals() | {name: getattr(perdure, name) for name in public} | {"sync": sync}
        exec(source, self.names)
        self.app = App(self.names["Shop"], codec=self.codec)
        durable, engine = self.durable, self.durable._engine
        durable.serve(self.app, replay=self.replay)
        if engine.is_open:
            durable.advance(seconds=self.uptime_s)
            durable._services.app.services.update(self.app.services)
            durable._do(self._restart())
            durable.advance(minutes=1)

    async def _restart(self) -> None:
        engine = self.durable._engine
        self.durable._services.restart(engine.link, engine.clock)
        engine.is_open = False  # so that it discovers the services again
        await engine.crash()


def _define(decorator: str, kind: str, name: str, default: str, bodies: tuple[Any, ...]) -> str:
    source = ""
    for age, each in enumerate(bodies):
        parameters, body = each if isinstance(each, tuple) else (default, each)
        head = f"@{name}.previous\n{kind} old_{age}" if age else f"{decorator}\n{kind} {name}"
        source += f"{head}({parameters}) -> int:\n{indent(body, '    ')}\n    return {age}\n"
    return source


@pytest.fixture
def releases(durable: Durable) -> Releases:
    ledger.clear()
    return Releases(durable)


@pytest.mark.parametrize(
    ("new", "age", "effects"),
    [
        pytest.param(f"{_OLD}; await audit()", 0, [100, "audit"], id="appended"),
        pytest.param(_NEW, 1, [100], id="inserted"),
        pytest.param(_SLEEP, 1, [100], id="removed"),
        pytest.param(f"{_SLEEP}; await charge(100)", 1, [100], id="moved"),
        pytest.param(f"await charge(50); {_SLEEP}; await charge(50)", 1, [100], id="split"),
        pytest.param(f"len(await charge(100)); {_SLEEP}", 1, [100], id="raises"),
        pytest.param(f"try: await audit()\nexcept BaseException: {_SLEEP}", 1, [100], id="caught"),
    ],
)
def test_sleeper_runs_on_the_newest_matching_definition(
    durable: Durable, releases: Releases, new: str, age: int, effects: list[object]
) -> None:
    run = durable.start(releases.deploy(_OLD))
    releases.deploy(new, _OLD)
    checked = releases.check(run)
    assert (checked.problem, checked.definition) == (None, "old_1" if age else "")
    durable.advance(days=2)
    assert (run.result, ledger) == (age, effects)
    assert releases.describe(run).get("previous_definition", "") == checked.definition


def test_rollback_keeps_the_withdrawn_body(durable: Durable, releases: Releases) -> None:
    runs = [durable.start(releases.deploy(*each)) for each in ([_OLD], [_NEW, _OLD], [_OLD, _NEW])]
    durable.advance(days=2)
    assert [run.result for run in runs] == [0, 1, 0]
    assert ledger == [100, "audit", 100, 100]


def test_definition_that_merely_replays_is_the_last_resort(
    durable: Durable, releases: Releases
) -> None:
    run = durable.start(releases.deploy(_OLD))
    releases.deploy(_NEW, _OLD.replace("100", "99"), _OLD.replace("100", "98"))
    durable.advance(days=2)
    assert (run.result, ledger) == (1, [100])


def test_closest_definition_reports_the_mismatch(durable: Durable, releases: Releases) -> None:
    run = durable.start(releases.deploy(_OLD))
    releases.deploy(_NEW, "await charge(100); await audit()")
    checked = releases.check(run)
    assert checked.definition == "old_1" and "recorded #3  timer" in checked.problem.text


@pytest.mark.parametrize("before", ["", "await charge(100); "])
@pytest.mark.parametrize("new", ["await signal('ready', int)", "await audit()", "pass"])
def test_pending_wait_decides(durable: Durable, releases: Releases, before: str, new: str) -> None:
    releases.replay = "each"  # so that the invocation suspends
    old = f"{before}await signal('packed', int)"
    run = durable.start(releases.deploy(old))
    releases.deploy(before + new, old)
    assert releases.check(run).definition == "old_1"
    run.signal("packed", 1)
    assert run.result == 1 and "audit" not in ledger


def test_choice_holds_from_one_wait_to_the_next(durable: Durable, releases: Releases) -> None:
    releases.replay = "each"
    old = "await audit(); await signal('address', int); await signal('packed', int)"
    run = durable.start(releases.deploy(old))
    releases.deploy("await audit(); await signal('packed', int)", old)
    for name in ("address", "packed"):
        run.signal(name, 1)
        durable.advance(hours=1)
    assert run.result == 1


@pytest.mark.parametrize("is_paused", [False, True])
@pytest.mark.parametrize(
    ("before", "wait", "new"),
    [
        ("await audit()", _APPROVAL, _PAY),
        ("await audit()", _APPROVAL, "pass"),
        ("await audit()", _APPROVAL, "await signal('renamed', bool)"),
        ("await audit()", "await asyncio.wait_for(signal('approved', bool), 86400)", _SLEEP),
        ("pass", _APPROVAL, _PAY),
        ("await asyncio.sleep(100)", _APPROVAL, _PAY),
    ],
    ids=["removed", "last", "renamed", "timed", "first", "after a suspension"],
)
def test_wait_outlasts_a_crash_or_a_pause(
    durable: Durable, releases: Releases, is_paused: bool, before: str, wait: str, new: str
) -> None:
    old = f"{before}\nif {wait}: {_PAY}"
    run = durable.start(releases.deploy(old))
    durable.advance(seconds=101 if "sleep" in before else 1)
    assert releases.describe(run)["status"] == "running"
    if is_paused:
        releases.operate(run, "pause")
    releases.uptime_s = 1
    buy = releases.deploy(f"{before}\n{new}", old)
    assert releases.check(run).definition == "old_1"
    run.signal("approved", False)
    if is_paused:
        releases.operate(run, "resume")
    assert run.result == 1 and 100 not in ledger
    assert releases.check(durable.start(buy)).definition == ""


@pytest.mark.parametrize(
    ("future", "new", "definition"),
    [
        ("awakeable(bool)", _PAY, "old_1"),
        ("self.approved", _PAY, "old_1"),
        ("Shop('bob').run() if self.key == 'ada' else await self.approved", _PAY, "old_1"),
        ("awakeable(bool)", f"await answer; {_PAY}", ""),
    ],
)
def test_crash_keeps_an_invocation_on_old_code_only_for_its_wait(
    durable: Durable, releases: Releases, future: str, new: str, definition: str
) -> None:
    before = f"answer = {future}; await audit(); "
    run = durable.start(releases.deploy_class("Workflow", f"{before}await answer")("ada").run)
    releases.uptime_s = 1
    releases.deploy_class("Workflow", before + new, f"{before}await answer")
    assert (releases.check(run).definition, ledger) == (definition, ["audit"])


@pytest.mark.parametrize("second", ["funded", "approved"])
def test_one_signal_does_not_end_two_waits(
    durable: Durable, releases: Releases, second: str
) -> None:
    rest = f"await signal('{second}', bool); {_PAY}"
    run = durable.start(releases.deploy(old := f"await audit(); {_APPROVAL}; {rest}"))
    run.signal(second, True)
    releases.uptime_s = 1
    releases.deploy(f"await audit(); {rest}", old)
    assert (releases.check(run).definition, ledger) == ("old_1", ["audit"])


@pytest.mark.parametrize("new", [_PAY, "pass"])
def test_rerun_keeps_a_rejection(durable: Durable, releases: Releases, new: str) -> None:
    old = f"await audit(); await charge(100 * {_APPROVAL})"
    run = durable.start(releases.deploy(old))
    run.signal("approved", False)
    releases.deploy(f"await audit(); {new}", old)
    assert (run.rerun(from_step="charge").result, ledger) == (1, ["audit", 0, 0])


def test_sleeper_skips_a_wait_that_it_has_not_reached(durable: Durable, releases: Releases) -> None:
    run = durable.start(releases.deploy(old := f"{_SLEEP}; {_APPROVAL}; {_PAY}"))
    releases.deploy(f"{_SLEEP}; {_PAY}", old)
    assert releases.check(run).definition == ""
    durable.advance(days=2)
    assert run.result == 0


def _write_shop(call: str, *parameters: str) -> str:
    """Returns an object whose ``buy`` calls ``ship``, with a definition for each signature."""
    is_async = "await" in call
    decorator, kind = ("@handler", "async def") if is_async else ("@sync.handler", "def")
    old = f"{_SLEEP if is_async else 'sync.sleep(86400)'}; return {call}"
    ships = tuple((f"self, {each}", "pass") for each in parameters)
    members = _define(decorator, kind, "ship", "", ships).replace("old_", "old_ship_")
    members += _define(decorator, kind, "buy", "self", ("pass", old)[-len(ships) :])
    return f"class Shop(Object, elsewhere=True):\n{indent(members, '    ')}"


@pytest.mark.parametrize(
    ("call", "parameters", "age"),
    [
        ("await Shop('b').ship(Order('tea'))", "order: Order, carrier: str", 1),
        ("await Shop('b').ship(Order('tea'))", "order: CountedOrder", 1),
        ("await Shop('b').ship(Order('tea'))", "order: Order, carrier: str = ''", 0),
        ("await Shop('b').ship(order=Order('tea'))", "renamed: Order", 0),
        ("await Shop('b').ship.using(delay=1).send(Order('tea')).result()", "a: int, b: int", 1),
        ("await self.ship(Order('tea'))", "order: CountedOrder", 1),
        ("Shop('b').ship(Order('tea'))", "order: Order, carrier: str", 1),
        ("self.ship(Order('tea'))", "order: Order, carrier: str", 1),
    ],
)
def test_previous_definition_calls_a_previous_signature(
    durable: Durable, releases: Releases, call: str, parameters: str, age: int
) -> None:
    releases.load(_write_shop(call, "order: Order"))
    run = durable.start(releases.names["Shop"]("a").buy)
    releases.load(_write_shop(call, parameters, "order: Order"))

    def find_deletable() -> set[str]:
        checker = Checker(releases.app)
        coverage = durable._do(check_server(checker, durable._engine.admin))
        advice = find_leftovers(checker, coverage, (), RunningCode.SAME).definitions
        return {each.name for each in advice if each.can_go}

    assert not find_deletable()
    durable.advance(days=2)
    assert (run.result, find_deletable()) == (age, {"old_1", "old_ship_1"})


@pytest.mark.parametrize("target", ["Shop('b').ship({})", "Shop('b').ship.send({}).result()"])
@pytest.mark.parametrize(
    ("old", "new", "arguments", "age"),
    [
        ("a: int, b: int, dry_run: bool = False", "a: int, b: int", "1, 2, dry_run=True", 1),
        ("a: int, b: int, dry_run: bool = False", "a: int, b: int", "1, 2", 0),
        ("a: int, dry_run: bool = False", "a: int, trial: bool = False", "1, dry_run=True", 1),
        ("dry_run: bool", "", "True", 1),
        ("order: CountedOrder", "order: Order", "CountedOrder('tea', 2)", 1),
    ],
)
def test_call_keeps_an_argument_that_the_callee_has_removed(
    durable: Durable, releases: Releases, target: str, old: str, new: str, arguments: str, age: int
) -> None:
    call = f"await {target.format(arguments)}"
    releases.load(_write_shop(call, old))
    run = durable.start(releases.names["Shop"]("a").buy)
    releases.load(_write_shop(call, new, old))
    durable.advance(days=2)
    assert run.result == age


@pytest.mark.parametrize(
    ("old", "new", "arguments", "age"),
    [
        ("item: str, dry_run: bool = False", "item: str", ("tea", True), 1),
        ("item: str, dry_run: bool = False", "item: str", ("tea",), 0),
        ("orders: list[CountedOrder]", "orders: list[Order]", ([CountedOrder("tea", 2)],), 1),
        ("order: Order", "order: Order, count: int = 1", (Order("tea"),), 0),
    ],
)
def test_accepted_input_keeps_a_removed_argument(
    durable: Durable, releases: Releases, old: str, new: str, arguments: tuple[Any, ...], age: int
) -> None:
    buy = releases.deploy((old, _OLD))
    started = durable.start(buy, *arguments)
    queued = durable.client.using(delay=86400).send(buy, *arguments)
    releases.deploy((new, _OLD), (old, _OLD))
    assert {releases.check(each).definition for each in (started, queued)} == {"old_1" * age}
    durable.advance(days=3)
    assert (started.result, queued.result()) == (age, age)


def test_stray_field_does_not_select_old_code(durable: Durable, releases: Releases) -> None:
    releases.deploy(("order: Order", "pass"), ("order: CountedOrder", "pass"))
    assert durable.run("Shop/buy", {"item": "tea", "count": 1}).result == 0


@pytest.mark.parametrize("call", ["ship('tea')", "ship.send('tea').result()"])
def test_previous_signature_is_only_for_previous_definitions(
    durable: Durable, releases: Releases, call: str
) -> None:
    ships = (("item: str, count: int", "pass"), ("item: str", "return item"))
    ship = _define("@Shop.handler", "async def", "ship", "", ships)
    body = f"try: return len(await {call})\nexcept TypeError: return -1"
    buy = _define("@Shop.handler", "async def", "buy", "", (("a: int", body), ("a: str", body)))
    ship = ship.replace("str) -> int", "str) -> str")
    releases.load(f'Shop = Service("Shop", elsewhere=True)\n{ship}{buy}')
    assert [durable.run("Shop/buy", each).result for each in ("old", 1)] == [3, -1]


def test_non_determinism_is_not_hidden(durable: Durable, releases: Releases) -> None:
    run = durable.start(releases.deploy(f"if ledger: await audit()\n{_OLD}", _OLD))
    durable.advance(days=2)
    message = releases.describe(run)["last_failure"]["message"]
    assert "doesn't match the journal" in message and "previous definition" in message
    assert releases.check(run).problem is not None


def test_edited_helper_makes_a_new_version(
    durable: Durable, releases: Releases, monkeypatch: pytest.MonkeyPatch
) -> None:
    bodies = f"if ledger: await audit()\n{_OLD}", _OLD
    run = durable.start(releases.deploy(*bodies))
    monkeypatch.setitem(loaded_code.sources, "helper", loaded_code.Source("helper.py", "", b"new"))
    releases.deploy(*bodies)
    durable.advance(days=2)
    assert run.result == 1


def test_rejected_definition_leaves_no_trace(
    durable: Durable,
    releases: Releases,
    caplog: pytest.LogCaptureFixture,
    request: pytest.FixtureRequest,
) -> None:
    outcomes = list[object]()

    @perdure.handler_middleware
    def set_tenant(attempt: Attempt) -> Iterator[None]:
        tenant.set(100)
        yield
        outcomes.append(attempt.outcome)

    request.addfinalizer(lambda: middleware.around_handlers.remove(set_tenant))
    old = f"await charge(tenant.get()); {_SLEEP}; logging.getLogger('shop').error('old')"
    run = durable.start(releases.deploy(old))
    rejected = f"await charge(1); {_SLEEP}; logging.getLogger('shop').error('new'); await audit()"
    releases.deploy(rejected, _NEW, old)
    outcomes.clear()
    caplog.clear()
    durable.advance(days=2)
    assert (run.result, ledger, outcomes) == (2, [100], ["succeeded", "checked"])
    assert [each.message for each in caplog.records if each.levelno > logging.INFO] == ["old"]
    assert "last_failure" not in releases.describe(run)


@pytest.mark.parametrize("base", ["Object", "Workflow"])
@pytest.mark.parametrize("is_encrypted", [False, True])
def test_state_must_be_equal_too(
    durable: Durable, releases: Releases, base: str, is_encrypted: bool
) -> None:
    class Salted:
        full_coverage, salt = False, 0

        def encode(self, content: bytes) -> bytes:
            self.salt += 1
            return b"[%d,%b]" % (self.salt, content)

        def decode(self, content: bytes) -> bytes:
            return content.partition(b",")[2][:-1]

    releases.codec = Salted() if is_encrypted else None
    old = f"self.paid += 100; {_SLEEP}"
    run = durable.start(releases.deploy_class(base, old)("ada").run)
    shop = releases.deploy_class(base, f"self.paid += 50; {_SLEEP}; self.paid += 50", old)
    assert (durable.run(shop("bob").run).result, run.result) == (0, 1)


def test_synchronous_handler(durable: Durable, releases: Releases) -> None:
    old = "sync.wait(charge(100)); sync.sleep(86400); sync.wait(charge(1))"
    run = durable.start(releases.deploy(old, kind="def"))
    releases.deploy(f"sync.wait(audit()); {old}", old.replace("100", "50"), old, kind="def")
    durable.advance(days=2)
    assert (run.result, ledger) == (2, [100, 1])


def test_cancellation_runs_the_old_cleanup(durable: Durable, releases: Releases) -> None:
    old = f"try: {_OLD}\nexcept asyncio.CancelledError: await charge(-100)"
    run = durable.start(releases.deploy(old))
    releases.deploy(_NEW, old)
    run.cancel()
    assert (run.result, ledger) == (1, [100, -100])


def test_new_invocation_stays_current_after_a_crash(durable: Durable, releases: Releases) -> None:
    assert {run.result for run in durable.crashes(releases.deploy(_NEW, _NEW))} == {0}


@pytest.mark.parametrize("turns", range(7))
def test_attempt_can_be_lost_while_it_chooses(
    durable: Durable, releases: Releases, turns: int
) -> None:
    run = durable.start(releases.deploy(_OLD))
    buy = releases.deploy(_NEW, _OLD)
    recording = releases.fetch(run)

    async def interrupt() -> None:
        ended = asyncio.Event()
        attempt = releases.app.invoke(buy, recording.version, ClosedOutput(), SystemClock())
        attempt.on_end = lambda _: ended.set()
        attempt.feed(recording.frames)
        for _ in range(turns):
            await asyncio.sleep(0)
        attempt.on_connection_lost()
        await ended.wait()
        assert (attempt.fault, attempt.loop.tasks, ledger) == (None, {}, [100])

    asyncio.run(interrupt())


def test_rerun_from_the_start_uses_the_current_definition(
    durable: Durable, releases: Releases
) -> None:
    old = f"{_OLD}; await audit()"
    run = durable.start(releases.deploy(old))
    releases.deploy(_NEW, old)
    durable.advance(days=2)
    from_step = run.rerun(from_step="audit")
    assert (run.result, from_step.result, from_step.rerun().result) == (1, 1, 0)


@pytest.mark.parametrize(
    ("parameters", "arguments", "age"),
    [("count: int, fee: int = 0", "1", 0), ("order: Order", "1", 1), ("o: Order", "Order('a')", 0)],
)
def test_next_run_is_current_if_it_can_read_the_input(
    durable: Durable, releases: Releases, parameters: str, arguments: str, age: int
) -> None:
    old = ("count: int", f"{_OLD}\nif not count: buy.continue_as_new({arguments})")
    run = durable.start(releases.deploy(old), 0)
    releases.deploy((parameters, _NEW), old)
    durable.advance(days=3)
    assert run.result == age


def test_queued_input_runs_on_the_definition_that_reads_it(
    durable: Durable, releases: Releases
) -> None:
    old = ("order: Order", "pass")
    sent = durable.client.using(delay=86400).send(releases.deploy(old), Order("tea"))
    releases.deploy(("order: CountedOrder", "pass"), old)
    checked = releases.check(sent)
    assert (checked.problem, checked.definition) == (None, "old_1")
    durable.advance(days=2)
    assert sent.result() == 1


@pytest.mark.parametrize("parameters", ["order: CountedOrder", "item: str, count: int"])
def test_old_caller_is_served_but_invalid_input_is_rejected(
    durable: Durable, releases: Releases, parameters: str
) -> None:
    releases.deploy((parameters, _NEW), ("order: Order", _OLD), "pass")
    assert durable.run("Shop/buy", {"item": "tea", "count": 1}).result == 0
    assert durable.run("Shop/buy", {"item": "tea"}).result == 1
    with pytest.raises(TerminalError, match="count"):
        _ = durable.run("Shop/buy", {"item": "tea", "count": "many"}).result


def test_inspection_and_debugger_see_only_the_chosen_definition(
    durable: Durable,
    releases: Releases,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    run = durable.start(releases.deploy(_OLD))
    releases.deploy(_NEW, _OLD)
    recording = releases.fetch(run)
    report = asyncio.run(inspect_recording(releases.app, recording))
    assert (report.definition, report.warnings) == ("old_1", ())
    assert [each.name for each in report.commands] == ["charge"]
    releases.deploy(f"breakpoint(); {_NEW}", _OLD)
    monkeypatch.setattr(sys, "stdin", io.StringIO("continue\n" * 2))
    subject = Subject(Description(id=run.id, target="Shop/buy"), recording)
    Session(subject, releases.app, "shop.py", "").debug([], runs_step=False)
    output = capsys.readouterr()
    assert "Previous definition: old_1" in output.err and "buy()" not in output.out


def test_mistaken_declarations_are_rejected() -> None:
    async def buy(self: object = None) -> None: ...

    async def older(self: object = None) -> None: ...

    shop = Service("Shop", elsewhere=True)
    decorators: list[Callable[..., Any]] = [shop.handler, handler]
    for declare in decorators:
        with pytest.raises(TypeError, match="its own name"):
            declare(buy).previous(buy)
        with pytest.raises(TypeError, match="without the handler decorator"):
            declare(buy).previous(declare(older))
    stock = type("Stock", (Object,), {"buy": handler(buy)}, elsewhere=True)
    with pytest.raises(TypeError, match="inside the class Stock"):
        stock.buy.previous(older)
