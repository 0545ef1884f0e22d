"""What a replay reports about journals that a real engine has recorded."""

import asyncio
import importlib.util
import inspect
import random
import sqlite3
import sys
import threading
from collections.abc import Callable
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pydantic
import pytest
from tests.embed.admin_requests import admin
from tests.sdk.fleet_program import WAYS, FleetProgram

from perdure import (
    AesGcmCodec,
    App,
    Object,
    Retry,
    Saga,
    Service,
    TerminalError,
    Workflow,
    continue_as_new,
    create_step_table,
    handler,
    promise,
    signal,
    step,
    sync,
)
from perdure.proto.inspection import InspectionReport
from perdure.sdk.api import handlers, middleware, steps
from perdure.sdk.detectors import guard
from perdure.sdk.serving.inspection import reporting
from perdure.sdk.serving.inspection.halting import Halted, replay_and_halt
from perdure.sdk.serving.inspection.reporting import inspect_recording
from perdure.sdk.serving.replay import Recording
from perdure.testing import Durable

others = Service("Others", elsewhere=True)
ran: list[str] = []


@step
async def note(text: Any, level: int = 0) -> None:
    ran.append("note")


@step(retry=Retry(first=3600))
async def charge(order: dict[str, int]) -> int:
    return order["total"]


@others.handler
async def child(number: int) -> None:
    if number:
        await signal("never", bool)


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


@others.handler
async def log_in(login: Login) -> None: ...


class Stock(Object, elsewhere=True):
    @handler
    async def reserve(self, amount: int) -> None:
        await note(amount)
        await Stock(self.key + "+").hold()

    @handler
    async def hold(self) -> None:
        await signal("never", bool)


class Review(Workflow, elsewhere=True):
    verdict = promise(bool)

    @handler
    async def run(self) -> None:
        await self.verdict


class Program:
    """Records a handler's invocation. Assigning to ``body`` afterwards stands for a deploy."""

    def __init__(self, durable: Durable) -> None:
        self.durable = durable
        self.body: Callable[[], Any]

    def start(self, body: Callable[[], Any], codec: Any = None, **options: Any) -> "Program":
        self.body = body
        is_async = inspect.iscoroutinefunction(body)
        service = (Service if is_async else sync.Service)("Shop", elsewhere=True)

        @service.handler(name="buy", **options)
        def buy() -> None:
            return self.body()

        buy.is_async = is_async
        return self.call(buy, app=App(service, others, Stock, Review, codec=codec))

    def call(self, target: Any, *args: Any, app: App) -> "Program":
        self.app = app
        self.durable.serve(app, replay="never")
        with guard.paused():
            self.id = self.durable.start(target, *args).id
        return self

    def fetch(self) -> Recording:
        durable, path = self.durable, f"/perdure/invocations/{self.id}"
        row = admin(durable, "GET", path)
        frames = durable._do(durable._engine.admin.request("GET", f"{path}/replay", b"", {}))
        failure = row.get("last_failure", {}).get("message", "")
        return Recording(row["service"], row["handler"], 7, frames, failure)

    def inspect(self, **page: int) -> InspectionReport:
        recording = self.fetch()
        with guard.paused():
            return asyncio.run(inspect_recording(self.app, recording, **page))


@pytest.fixture
def program(durable: Durable) -> Program:
    return Program(durable)


def list_calls(report: InspectionReport) -> list[str]:
    return [
        f"{each.name}({', '.join(f'{arg.name}={arg.value}' for arg in each.arguments)})"
        for each in report.commands
    ]


def line_of(location) -> str:
    return next(each.text for each in location.source if each.number == location.line).strip()


def list_stacks(report: InspectionReport) -> list[tuple[str, str]]:
    return [(stack.title, line_of(stack.frames[-1])) for stack in report.stacks]


# --- Arguments ------------------------------------------------------------------------------------


@pytest.mark.parametrize("codec", [None, AesGcmCodec({"1": bytes(32)})], ids=["plain", "codec"])
def test_arguments_have_names_entries_and_lines(program: Program, codec) -> None:
    async def body() -> None:
        items = ["tea"]
        await note(items, level=2)
        items.append("milk")
        await child(0)
        log_in.send({"password": "hunter2"})

    program.start(body, codec)
    ran.clear()
    report = program.inspect()
    assert list_calls(report) == [
        "note(text=['tea'], level=2)",
        "Others/child(number=0)",
        "Others/log_in(login=<hidden>)",
    ]
    assert [(each.index, each.kind) for each in report.commands] == [
        (1, "step"),
        (3, "call"),
        (6, "send"),
    ]
    assert line_of(report.commands[1].location) == "await child(0)"
    assert (report.stacks, report.warnings, ran) == ((), (), [])


def test_every_kind_of_step_shows_its_arguments(program: Program, tmp_path: Path) -> None:
    connect = partial(sqlite3.connect, tmp_path / "shop.db")
    with guard.paused():
        create_step_table(lambda: closing(connect()))

    @dataclass
    class Region:
        name: str

        @step
        async def deploy(self, version: int) -> None: ...

    @step(once=lambda: closing(connect()))
    def book(db, seat: int, row: int = 1) -> None: ...

    async def body() -> None:
        city = "Oslo"
        await book(4)
        await Region("eu").deploy.using(timeout=5)(2)
        await step(lambda: city, name="closure")()
        await step(partial(note.function, "bound"), name="partial")(3)
        await note(each for each in "ab")
        await note(1, 2, 3)

    report = program.start(body).inspect()
    assert list_calls(report) == [
        "book(seat=4)",
        "deploy(self=Region(name='eu'), version=2)",
        "closure(city='Oslo')",
        "partial(text='bound', level=3)",
        "note(text=iter(['a', 'b']))",
        "note(argument 1=1, argument 2=2, argument 3=3)",
    ]
    assert report.commands[0].index == 2  # after its announcement


@pytest.mark.parametrize("way", ["process", "default", "batch", "timed"])
def test_arguments_of_further_steps_and_sends(way: str) -> None:
    fleet = FleetProgram(WAYS[way]).record("a")
    report = asyncio.run(inspect_recording(fleet.app, Recording("Fleet", "run", 7, fleet.frames)))
    assert list_calls(report)[0].endswith(("(region='a')", "(regions=['a'])"))


def test_journal_without_fingerprints_is_not_flagged(program: Program, monkeypatch) -> None:
    async def body() -> None:
        await note("tea")

    with monkeypatch.context() as patch:
        patch.setattr(steps, "take_fingerprint", lambda *_: b"")
        program.start(body)
    report = program.inspect()
    assert (list_calls(report), report.warnings) == (["note(text='tea')"], ())


def test_pages_cover_all_commands_and_format_only_their_own(program: Program, monkeypatch) -> None:
    formatted = []

    class Item:
        def __repr__(self) -> str:
            formatted.append(self)
            return "x" * 100

    async def body() -> None:
        for _ in range(5):
            await note(Item())

    program.start(body)
    page = program.inspect(first=2, limit=2)
    assert ([each.index for each in page.commands], page.next_from) == ([3, 5], 7)
    assert len(formatted) == 2
    assert program.inspect(first=7, limit=2).next_from is None
    monkeypatch.setattr(reporting, "PAGE_CHARACTERS_MAX", 150)
    assert program.inspect().next_from == 5


def test_repr_can_neither_call_steps_nor_have_side_effects(program: Program, tmp_path) -> None:
    calling = type("Calling", (), {"__repr__": lambda _: note("from repr")})
    writing = type("Writing", (), {"__repr__": lambda _: (tmp_path / "file").write_text("")})

    async def body() -> None:
        await note([calling(), writing()])
        await note("next")

    report = program.start(body).inspect()
    assert "OutsideStep" in list_calls(report)[0]
    assert (len(report.commands), report.warnings, [*tmp_path.iterdir()]) == (2, (), [])


def test_only_the_current_run_is_reported(program: Program) -> None:
    service = Service("Loop", elsewhere=True)

    @service.handler
    async def count(number: int) -> None:
        await note(number)
        if number < 2:
            continue_as_new(number + 1)
        await asyncio.sleep(60)

    report = program.call(count, 0, app=App(service)).inspect()
    assert list_calls(report) == ["note(text=2)"]
    assert list_stacks(report) == [("Waiting for a sleep to end", "await asyncio.sleep(60)")]


# --- Waits ----------------------------------------------------------------------------------------


def test_each_task_says_what_it_is_waiting_for(program: Program) -> None:
    @asynccontextmanager
    async def approved():
        yield await signal("approval", bool)

    async def approve(lock: asyncio.Lock) -> None:
        async with lock, approved():
            pass

    async def call_children() -> None:
        await asyncio.gather(child(0), child(1), child(2))

    async def body() -> None:
        lock = asyncio.Lock()
        async with asyncio.TaskGroup() as group:
            for work in (approve(lock), approve(lock), call_children(), child(3)):
                group.create_task(work)

    report = program.start(body).inspect()
    assert [stack.title for stack in report.stacks] == [
        "Waiting for the tasks of a task group",
        'Waiting for signal "approval"',
        "Waiting for an asyncio.Lock",
        "Waiting for 2 of 3 results: call to Others/child",
        "Waiting for call to Others/child",
    ]
    assert [frame.function for frame in report.stacks[1].frames] == ["approve", "approved"]


@pytest.mark.slow
def test_tasks_at_one_location_share_a_stack(program: Program) -> None:
    async def wait(number: int) -> None:
        await signal(f"part {number}", bool)

    async def body() -> None:
        await asyncio.gather(*map(wait, range(1000)))

    _, stack = program.start(body).inspect().stacks
    assert stack.task_count == 1000
    assert stack.title.endswith('signal "part 2" and 997 more')


def test_synchronous_handler_shows_the_stack_of_its_thread(program: Program) -> None:
    def approve() -> None:
        sync.wait(signal("approval", bool))

    def body() -> None:
        sync.wait(note("before"))
        approve()

    report = program.start(body).inspect()
    assert list_calls(report) == ["note(text='before')"]
    assert report.stacks[0].title == 'Waiting for signal "approval"'
    assert [frame.function for frame in report.stacks[0].frames] == ["buy", "body", "approve"]


def test_object_waits_for_a_call(program: Program) -> None:
    report = program.call(Stock("tea").reserve, 2, app=App(Stock)).inspect()
    assert list_calls(report) == ["note(text=2)", "Stock/tea+/hold()"]
    assert report.stacks[0].title == "Waiting for call to Stock/tea+/hold"
    assert report.stacks[0].index == report.commands[1].index


def test_workflow_waits_for_a_promise(program: Program) -> None:
    report = program.call(Review("7").run, app=App(Review)).inspect()
    assert list_stacks(report) == [('Waiting for promise "verdict"', "await self.verdict")]


# --- Failures -------------------------------------------------------------------------------------


def test_failing_step_shows_its_call(program: Program) -> None:
    async def body() -> None:
        payment = charge({"totl": 5})
        await asyncio.gather(payment, note("fine"))

    report = program.start(body).inspect()
    assert list_stacks(report)[0] == ('Step "charge" is failing', 'payment = charge({"totl": 5})')
    assert (report.stacks[0].index, report.warnings) == (1, ())


@pytest.mark.parametrize("codec", [None, AesGcmCodec({"1": bytes(32)})], ids=["plain", "codec"])
def test_exception_shows_its_group_and_causes(program: Program, codec) -> None:
    async def parse(text: str) -> None:
        try:
            int(text)
        except ValueError as error:
            raise LookupError("no amount") from error

    async def body() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(parse("x"))
            group.create_task(parse("y"))

    report = program.start(body, codec).inspect()
    assert [(stack.title.split(":")[:2], stack.task_count) for stack in report.stacks[1:]] == [
        (["In the group", " LookupError"], 2),
        (["Caused by", " ValueError"], 2),
    ]
    assert (list_stacks(report)[2][1], report.warnings) == ("int(text)", ())


def test_final_exception_shows_where_it_was_raised(program: Program) -> None:
    def body() -> None:
        raise KeyError("total")

    report = program.start(body, final=(KeyError,)).inspect()
    assert list_stacks(report) == [("KeyError: 'total'", 'raise KeyError("total")')]
    assert report.warnings == ()


def test_saga_shows_its_compensations(program: Program) -> None:
    async def body() -> None:
        async with Saga() as saga:
            saga.undo(note, "refund")
            raise TerminalError("sold out")

    report = program.start(body).inspect()
    assert list_calls(report) == ["note(text='refund')"]
    assert list_stacks(report) == [("TerminalError: sold out", 'raise TerminalError("sold out")')]
    assert report.warnings == ()


@pytest.mark.parametrize("ending", ["cancel", "deadline", "kill"])
def test_stopped_invocation_shows_where_it_was(program: Program, ending: str) -> None:
    async def body() -> None:
        await signal("approval", bool)

    program.start(body, deadline=60)
    if ending != "deadline":
        request = program.durable._engine.admin.request
        program.durable._do(request("PATCH", f"/invocations/{program.id}/{ending}", b"", {}))
    program.durable.advance(seconds=61)
    report = program.inspect()
    title = 'Waiting for signal "approval"' if ending == "kill" else "Cancelled"
    assert list_stacks(report) == [(title, 'await signal("approval", bool)')]
    assert report.warnings == ()


def test_mismatch_shows_the_diverging_call(program: Program) -> None:
    async def before() -> None:
        await note("first")
        await signal("approval", bool)

    async def after() -> None:
        await asyncio.gather(child(7), note("first"))

    program.start(before).body = after
    report = program.inspect()
    assert (list_calls(report), report.commands[0].index) == (["Others/child(number=7)"], None)
    ((title, line),) = list_stacks(report)
    assert 'recorded #1 step "note"; now call to Others/child' in title
    assert "child(7)" in line


def test_mismatch_in_a_thread_shows_the_diverging_call(program: Program) -> None:
    program.start(lambda: sync.wait(note("first"))).body = lambda: sync.wait(child(7))
    report = program.inspect()
    assert list_calls(report) == ["Others/child(number=7)"]
    assert [frame.function for frame in report.stacks[0].frames] == ["buy", "<lambda>"]


def test_mismatch_by_waiting_shows_the_wait(program: Program) -> None:
    async def before() -> None:
        await note("first")

    async def after() -> None:
        await signal("approval", bool)

    program.start(before).body = after
    ((title, line),) = list_stacks(program.inspect())
    assert "the code waits before reaching it" in title
    assert line == 'await signal("approval", bool)'


def test_changed_result_type_is_a_mismatch(program: Program) -> None:
    @step(name="note")
    async def count() -> int: ...

    async def before() -> None:
        await note("first")

    async def after() -> None:
        await count()

    program.start(before).body = after
    ((title, line),) = list_stacks(program.inspect())
    assert (title.startswith("Journal mismatch"), line) == (True, "await count()")


def test_error_that_the_sdk_does_not_raise_has_a_stack(program: Program) -> None:
    async def body() -> None:
        await note("secret")

    program.start(body, AesGcmCodec({"1": bytes(32)}))
    program.app = App(*program.app.services.values(), codec=AesGcmCodec({"2": bytes(32)}))
    title, line = list_stacks(program.inspect())[0]
    assert (title.startswith("UndecodablePayload"), line) == (True, 'await note("secret")')


# --- Warnings and isolation -----------------------------------------------------------------------


def test_nondeterministic_argument_is_flagged_with_its_source(program: Program) -> None:
    async def before() -> None:
        await note("constant")
        await note(0.5)

    async def body() -> None:
        await note("constant")
        await note(random.random())

    program.start(before).body = body
    report = program.inspect()
    assert [each.has_changed for each in report.commands] == [False, True]
    changed, nondeterministic = report.warnings
    assert 'step "note"' in changed
    assert "in body is not deterministic" in nondeterministic


@pytest.mark.parametrize(
    ("error", "warning"), [(None, "didn't recur"), (ValueError("other"), "failed differently")]
)
def test_failure_that_does_not_recur_is_reported(program: Program, error, warning: str) -> None:
    async def before() -> None:
        raise KeyError("total")

    async def after() -> None:
        if error is not None:
            raise error
        await note("fixed")

    program.start(before).body = after
    (text,) = program.inspect().warnings
    assert warning in text
    assert "KeyError: 'total'" in text


@pytest.mark.parametrize("effect", ["file", "thread"])
def test_side_effects_are_blocked_even_in_cleanup(
    program: Program, tmp_path: Path, monkeypatch, effect: str
) -> None:
    monkeypatch.setattr(reporting, "WATCHED_COMMANDS_MAX", 0)
    write = partial((tmp_path / "file").write_text, "")

    def before() -> None:
        sync.wait(note("first"))
        sync.wait(signal("approval", bool))

    def after() -> None:
        try:
            sync.wait(note("first"))
            with suppress(Exception):
                write() if effect == "file" else threading.Thread(target=write).start()
            sync.wait(signal("approval", bool))
        finally:
            (tmp_path / "cleanup").write_text("")

    program.start(before).body = after
    assert "blocked a side effect" in program.inspect().warnings[0]
    assert [*tmp_path.iterdir()] == []


def test_reading_files_only_causes_warnings(program: Program, tmp_path: Path) -> None:
    (tmp_path / "prompt").write_text("Summarize")

    async def body() -> None:
        await note([file.read_text() for file in tmp_path.iterdir()])  # noqa: ASYNC240

    report = program.start(body).inspect()
    assert list_calls(report) == ["note(text=['Summarize'])"]
    assert [f"reads {tmp_path}" in each for each in report.warnings] == [True, True]


def test_middleware_is_skipped(program: Program, monkeypatch) -> None:
    async def body() -> None: ...

    program.start(body)
    recording = program.fetch()
    monkeypatch.setattr(handlers, "around_handlers", [None])
    monkeypatch.setattr(middleware, "around_handlers", [None])  # calling it would fail
    assert asyncio.run(inspect_recording(program.app, recording)).stacks == ()


def test_installed_program_has_frames_and_notices_edits(
    program: Program, tmp_path: Path, monkeypatch
) -> None:
    path = tmp_path / "site-packages" / "installed_shop.py"
    path.parent.mkdir()
    path.write_text("import asyncio\nasync def buy():\n    await asyncio.sleep(60)\n")
    spec = importlib.util.spec_from_file_location("installed_shop", path)
    module = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, "installed_shop", module)
    spec.loader.exec_module(module)
    service = Service("Installed", elsewhere=True)
    report = program.call(service.handler(module.buy), app=App(service)).inspect()
    assert (list_stacks(report)[0][1], report.warnings) == ("await asyncio.sleep(60)", ())
    path.write_text("\n" + path.read_text())
    (warning,) = program.inspect().warnings
    assert "installed_shop.py has changed" in warning


@pytest.mark.parametrize(
    ("change", "warning"),
    [
        ({"handler": "gone"}, "no handler Others/gone"),
        ({"version": 99}, "version 99"),
        ({"has_begun": False}, "hasn't started"),
        ({"frames": b""}, "incomplete"),
    ],
)
def test_unusable_journal_gets_an_explanation(change, warning: str) -> None:
    recording = Recording("Others", "child", 7, b"")._replace(**change)
    (text,) = asyncio.run(inspect_recording(App(others), recording)).warnings
    assert warning in text


def test_halt_has_real_values_and_precedes_cleanup(program: Program) -> None:
    events = []

    async def body() -> None:
        order = {"totl": 5}
        try:
            await charge(order)
        finally:
            events.append("cleanup")

    async def on_halt(halted: Halted) -> None:
        stack = halted.stacks[0]
        frame, _ = stack.frames[-1]
        assert stack.command.target is charge
        assert stack.command.args[0] is frame.f_locals["order"]
        events.append("halt")

    recording = program.start(body).fetch()
    events.clear()
    asyncio.run(replay_and_halt(program.app, recording, on_halt))
    assert events == ["halt", "cleanup"]
