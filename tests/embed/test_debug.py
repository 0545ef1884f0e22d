"""``perdure debug``: replays production journals under pdb, and turns them into tests."""

import asyncio
import base64
import json
import os
import sqlite3
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from tests.cli.terminal import Terminal
from tests.support.polling import until

from perdure import App, Embedded, Service, create_step_table
from perdure.cli.development import check_seeds, debug
from perdure.cli.development.debugging.session import Session
from perdure.cli.development.debugging.subject import (
    CannotDebug,
    Description,
    Subject,
    read_subject,
)
from perdure.embed.check import journals
from perdure.sdk.protocol import wire
from perdure.sdk.serialization.payloads import ENCRYPTED
from perdure.sdk.serving.replay import Recording

pytestmark = pytest.mark.slow

_PROGRAM = """
import asyncio, os, random, sqlite3
from perdure import *
from perdure import streams, sync

shop = Service("Shop", elsewhere=True)
KEY = os.environ.get("ORDER_KEY", "total")

@step
async def load(n: int) -> dict[str, int]:
    print("LOAD RUNS")
    return {"n": n}

@step(retry=Retry(first=60))
async def charge(order: dict[str, int]) -> int:
    print("CHARGE RUNS", current_step().name)
    async with streams.open() as out:
        await out.send("charging")
    return order[KEY]  # in the step

@step(once=lambda: sqlite3.connect(os.environ["SHOP_DB"]), retry=Retry(tries=1))
def book(db, order: dict[str, int]) -> int:
    db.execute("insert into bookings values (1)")
    return order[KEY]

@sync.step
def increment(n: int) -> int:
    return n + 1

@shop.handler
async def buggy() -> int:
    if "STOP" in os.environ:
        breakpoint()
    order = await load(1)
    return order[KEY]  # in the handler

@shop.handler
async def failing() -> int:
    return await charge(await load(2))

@step(retry=Retry(first=60))
async def restock() -> int:
    raise ValueError("no shelf")

@step(retry=Retry(first=60))
async def refund() -> int:
    await asyncio.sleep(0.05)
    raise ValueError("no refund")

@shop.handler
async def both() -> int:
    return sum(await asyncio.gather(restock(), refund()))

@shop.handler
async def booking() -> int:
    return await book(await load(3))

@shop.handler
async def compensating() -> int:
    order = await load(4)
    try:
        if KEY not in order:
            raise TerminalError("no total: \\x1b[31m'''")
    except TerminalError:
        await load(-4)
        raise
    return await increment.start(1)

@shop.handler
def blocking() -> int:
    first = increment(1)  # in the thread
    second = increment(first)
    sync.wait(asyncio.sleep(86400))
    return second

@shop.handler
async def parent() -> int:
    async def child(position: int) -> int:
        return await failing()
    return sum(await asyncio.gather(child(7), awakeable(int)))

@shop.handler
async def diverging() -> None:
    if "DIVERGE" in os.environ or ("RANDOM" in os.environ and random.random() < 2):
        await increment.start(1)
    await load(int(os.environ.get("ARGUMENT", 5)))
    await awakeable(int)

if "MIDDLEWARE" in os.environ:
    @handler_middleware
    @step_middleware
    def choose_key(attempt):
        global KEY
        KEY = "n"
        yield
        print("EXITED", attempt.step or attempt.handler, attempt.outcome)

app = App(shop)
"""
_READY = {
    "buggy": "KeyError",
    "failing": "KeyError",
    "both": "no refund",
    "booking": "failed with",
    "compensating": "failed with",
    "blocking": "sleeping",
    "parent": "KeyError",
    "diverging": "awakeable",
}


class Shop(NamedTuple):
    folder: Path
    url: str
    ids: dict[str, str]

    def debug(self, source: str, *options: str, typed: str = "", **variables: str) -> str:
        """Runs the command on an invocation of a handler, or on a file."""
        arguments = ["debug", self.ids.get(source, source), "shop.py", "--admin-url", self.url]
        return self.run("perdure", *arguments, *options, typed=typed, **variables)

    def run(self, *arguments: str, typed: str = "", **variables: str) -> str:
        done = subprocess.run(
            [sys.executable, "-m", *arguments],
            input=typed,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=120,
            cwd=self.folder,
            env=os.environ | {"SHOP_DB": str(self.folder / "shop.db")} | variables,
        )
        assert "bug in perdure" not in done.stdout
        return done.stdout

    def get(self, handler: str, suffix: str = "") -> bytes:
        url = f"{self.url}/perdure/invocations/{self.ids[handler]}{suffix}"
        with urllib.request.urlopen(url) as response:
            return response.read()

    def export(self, handler: str) -> dict[str, Any]:
        pages = [base64.b64encode(self.get(handler, "/replay")).decode()]
        return json.loads(self.get(handler)) | {"replay": {"pages": pages}}


def _line(comment: str) -> int:
    return next(n for n, line in enumerate(_PROGRAM.splitlines(), 1) if line.endswith(comment))


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    folder = tmp_path_factory.mktemp("debug")
    (folder / "shop.py").write_text(_PROGRAM)
    with closing(sqlite3.connect(folder / "shop.db")) as db:
        db.execute("create table bookings (n)")
        create_step_table(lambda: db)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("SHOP_DB", str(folder / "shop.db"))
        spec = spec_from_file_location("shop", folder / "shop.py")
        spec.loader.exec_module(module := module_from_spec(spec))
        program = vars(module)
        embedded = Embedded(folder / "data", program["shop"], admin="127.0.0.1:0")
        with embedded as engine:
            ids = {name: engine.send(program[name]).id for name in _READY}
            running = Shop(folder, embedded.admin_url.rstrip("/"), ids)
            asyncio.run(asyncio.wait_for(_wait_until_ready(running), 60))
            yield running


async def _wait_until_ready(shop: Shop) -> None:
    for handler, text in _READY.items():
        await until(partial(shop.get, handler, "/why"), lambda why, text=text: text.encode() in why)


def test_stops_at_the_failure_and_rejects_steps_and_calls(shop: Shop) -> None:
    typed = "p order\nasyncio.run(load(1))\nincrement(1)\nfailing.send()\nnext\np 6 * 7\n"
    output = shop.debug("buggy", typed=typed)
    assert f"shop.py({_line('in the handler')})buggy()" in output and "{'n': 1}" in output
    assert output.count("steps don't run") == 2 and "calls and sends don't work" in output
    assert "the replay has ended here" in output and "(Pdb) 42" in output
    assert "RUNS" not in output and "warning" not in output and "/perdure/sdk/" not in output


def test_of_two_failing_steps_the_one_with_the_recorded_traceback_comes_first(shop: Shop) -> None:
    output = shop.debug("both")
    assert 'raise ValueError("no refund")' in output and "to run refund()" in output
    assert output.index("Step refund (#2) is failing") < output.index(
        "Step restock (#1) is failing"
    )


def test_lost_connection_isnt_expected_to_recur(shop: Shop, tmp_path: Path) -> None:
    failure = {"message": "the peer closed the connection", "error_code": "RT0010"}
    export = shop.export("diverging") | {"last_failure": failure, "failures_in_a_row": 1}
    (tmp_path / "export.json").write_text(json.dumps(export))
    subject = read_subject(tmp_path / "export.json")
    assert subject.description.failure.message and not subject.recording.failure


def test_breakpoint_steps_over_a_recorded_step(shop: Shop) -> None:
    typed = f"load(9)\nuntil {_line('in the handler')}\np order\n" + "step\n" * 3
    output = shop.debug("buggy", typed=typed, STOP="1")
    assert "steps don't run" in output and "(Pdb) {'n': 1}" in output
    assert "The replay raised KeyError" in output and "diverges" not in output
    assert "click" not in output


def test_break_option_works_in_a_synchronous_handler(shop: Shop) -> None:
    location = f"shop.py:{_line('in the thread')}"
    output = shop.debug("blocking", "--break", location, typed="n\np first\nc\np second\n")
    assert "(Pdb) 2\n" in output and "(Pdb) 3\n" in output


def test_failing_step_runs_once_and_only_on_request(shop: Shop) -> None:
    output = shop.debug("failing", typed="p 'asking'\nrunstep\np order\n")
    before, after = output.split("'asking'")
    assert "Recorded traceback" in before and "RUNS" not in before
    assert "Step charge (#3) is failing" in before  # its journal index
    assert after.count("CHARGE RUNS charge") == 1 and "LOAD RUNS" not in after
    assert f"shop.py({_line('in the step')})charge()" in after and "(Pdb) {'n': 2}" in after


@pytest.mark.long
def test_middleware_runs_on_request(shop: Shop) -> None:
    output = shop.debug("failing", "--run-step", MIDDLEWARE="1")
    assert "The step raised KeyError" in output and "EXITED" not in output
    output = shop.debug("failing", "--middleware", "--run-step", "--save-test", "test_key.py")
    assert "only checks that step charge" in output
    output = shop.run("pytest", "-qs", "-p", "no:cacheprovider", "test_key.py", MIDDLEWARE="1")
    assert "EXITED charge succeeded\nEXITED failing checked" in output and "1 passed" in output


def test_parent_of_a_failing_child_is_marked_in_the_list(
    shop: Shop, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    listed = Terminal(capsys, monkeypatch).type("invocations", "list", "--admin-url", shop.url).out
    (line,) = [line for line in listed.splitlines() if "held up by a failing call" in line]
    assert "Shop/parent" in line


def test_once_step_is_rolled_back(shop: Shop) -> None:
    output = shop.debug("booking", "--run-step", ORDER_KEY="n")
    assert "Recorded traceback" in output and "The step succeeded, and returned 3" in output
    with closing(sqlite3.connect(shop.folder / "shop.db")) as db:
        assert db.execute("select * from bookings").fetchall() == []


def test_parent_names_its_failing_child_and_lists_its_tasks(shop: Shop) -> None:
    child = json.loads(shop.get("parent", "/why"))["chain"][1]["id"]
    output = shop.debug("parent", typed="stacks 2\np position\n")
    assert f"perdure debug {child} shop.py" in output and "(Pdb) 7" in output


@pytest.mark.long
def test_divergence_is_reported_with_its_cause(shop: Shop) -> None:
    report = json.loads(shop.debug("diverging", "--json", RANDOM="1"))
    assert "JournalMismatch" in report["error"]
    assert any("in diverging is not deterministic" in each for each in report["warnings"])
    report = json.loads(shop.debug("diverging", "--json", ARGUMENT="6"))
    assert ['step "load"' in each for each in report["warnings"]] == [True]


@pytest.mark.long
def test_saved_tests_fail_until_the_bugs_are_fixed(shop: Shop) -> None:
    for name in ("buggy", "compensating", "diverging", "booking"):
        output = shop.debug(name, "--save-test", f"saved/test_{name}.py")
        assert "production data" in output and "\x1b" not in output
        assert ("already passes" if name == "diverging" else "recorded results") in output
    shop.debug("failing", "--run-step", "--save-test", "saved/test_failing.py")
    assert "already exists" in shop.debug("buggy", "--save-test", "saved/test_failing.py")
    pytest_run = ("pytest", "-q", "-p", "no:cacheprovider", "saved")
    output = shop.run(*pytest_run, DIVERGE="1")
    assert "5 failed" in output and "KeyError" in output and "ReplayDiffers" in output
    output = shop.run(*pytest_run, ORDER_KEY="n")
    assert "1 failed, 4 passed" in output and "set MAY_RUN_STEP" in output


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
def test_export_is_read_in_any_encoding(shop: Shop, tmp_path: Path, encoding: str) -> None:
    export = shop.export("diverging") | {"labels": {"customer": "Zoë"}}
    text = json.dumps(export, indent=2, ensure_ascii=False).replace("\n", "\r\n")
    (tmp_path / "export.json").write_bytes(text.encode(encoding))
    frames = read_subject(tmp_path / "export.json").recording.frames
    assert frames == base64.b64decode(export["replay"]["pages"][0])


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"replay": None}, "without its inputs and results"),
        ({"replay": {"error": "no permission"}}, "no permission"),
        ({"replay": {"pages": ["AAAA"]}}, "incomplete or damaged"),
        ({"status": "completed", "journal_length": 0}, "expired"),
        ({"handler": 1}, "not an exported invocation"),
    ],
)
def test_unusable_export_is_explained(
    shop: Shop, tmp_path: Path, change: dict[str, Any], message: str
) -> None:
    (tmp_path / "export.json").write_text(json.dumps(shop.export("diverging") | change))
    with pytest.raises(CannotDebug, match=message):
        read_subject(tmp_path / "export.json")


def test_saved_journal_needs_no_server(shop: Shop, tmp_path: Path) -> None:
    (tmp_path / "export.json").write_text(json.dumps(shop.export("buggy")))
    file = journals.save(tmp_path, "inv_1", read_subject(tmp_path / "export.json").recording)
    output = shop.run("perdure", "debug", str(file), "shop.py", typed="p order\n")
    assert "(Pdb) {'n': 1}" in output


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"handler": "gone"}, "has no handler Shop/gone"),
        ({"has_begun": False}, "hasn't started"),
        ({"frames": wire.value(5, ENCRYPTED + b"secret")}, "no payload codec"),
    ],
)
def test_program_that_cannot_replay_is_explained(changes: dict[str, Any], message: str) -> None:
    service = Service("Shop", elsewhere=True)

    @service.handler
    async def buy() -> None: ...

    recording = Recording("Shop", "buy", 7, b"")._replace(**changes)
    session = Session(Subject(Description("inv_1", "Shop/buy"), recording), App(service), "", "")
    with pytest.raises(CannotDebug, match=message):
        session.run(print)


def test_process_restarts_with_the_workers_hash_seed(
    shop: Shop, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def execve(_: str, command: list[str], variables: dict[str, str]) -> None:
        raise SystemExit((command[-4:], variables["PYTHONHASHSEED"]))

    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    monkeypatch.setattr(check_seeds, "find_worker_seeds", lambda _: ["42"])
    monkeypatch.setattr(debug.os, "execve", execve)
    monkeypatch.setattr(debug.sys, "gettrace", lambda: None)
    arguments = [shop.ids["buggy"], "shop.py", "--admin-url", shop.url]
    with pytest.raises(SystemExit) as restart:
        Terminal(capsys, monkeypatch).type("debug", *arguments)
    assert restart.value.code == (arguments, "42")
