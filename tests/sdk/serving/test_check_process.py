"""A worker runs the background check in a separate process, where a replay can do no harm."""

import asyncio
import os
import sys
from importlib import import_module
from types import SimpleNamespace

import msgspec
import pytest

from perdure import App, Service
from perdure.core import limits
from perdure.core.clock import SystemClock
from perdure.proto.check import StoredJournal
from perdure.proto.check_exchange import CheckReply, CheckRequest
from perdure.proto.frames import MessageType, encode_frame
from perdure.sdk.protocol import wire
from perdure.sdk.serving.inspection.check_route import CheckRoute
from perdure.sdk.serving.loaded_code import Origin
from perdure.sdk.serving.manifest import PROTOCOL_MAX

pytestmark = pytest.mark.slow

PROGRAM = """
import os, pathlib, threading
from perdure import App, Service, step

shop = Service("Shop", elsewhere=True)
EFFECT = pathlib.Path(__file__).with_name("effect")

class Reversing:
    full_coverage = False
    def encode(self, content): return content[::-1]
    decode = encode

@step
def charge() -> None:
    EFFECT.touch()

@shop.handler
async def buy(action: str) -> None:
    if action == "write":
        EFFECT.touch()
    if action == "crash":
        os._exit(3)
    if action == "hang":
        threading.Event().wait()
    await charge()

app = App(shop, codec=Reversing())
"""


@pytest.fixture
def app(tmp_path, monkeypatch):
    (tmp_path / "checked.py").write_text(PROGRAM)
    monkeypatch.syspath_prepend(tmp_path)
    app = import_module("checked").app
    app._origin = Origin("checked", str(tmp_path), dict(os.environ), "checked.py")
    yield app
    del sys.modules["checked"]


def check(app: App, *actions: str, trial: str = "", is_verified: bool = True) -> CheckReply:
    start, items = encode_frame(MessageType.START, wire.number(3, 1)), []
    for action in actions:
        entry = encode_frame(
            MessageType.INPUT_COMMAND, wire.value(14, f'"{action}"'.encode()[::-1])
        )
        items.append(StoredJournal(action, "Shop", "buy", PROTOCOL_MAX, start + entry))

    async def send_all() -> CheckReply:
        route, findings, replies = CheckRoute(app, SystemClock()), [], asyncio.Queue()
        exchange = SimpleNamespace(respond=lambda _, __, body: replies.put_nowait(body))
        try:
            while rest := items[len(findings) :]:
                exchange.body = msgspec.msgpack.encode(CheckRequest(rest, trial))
                route.on_request(exchange, is_verified=is_verified)
                reply = msgspec.msgpack.decode(await replies.get(), type=CheckReply)
                if reply.refusal:
                    return reply
                findings += reply.findings
            return CheckReply(findings=findings)
        finally:
            await route.aclose()

    return asyncio.run(send_all())


def test_side_effects_and_crashes_count_as_unchecked(app, tmp_path) -> None:
    (tmp_path / "checked.py").write_text("the next release")
    written, crashed, fine = check(app, "write", "crash", "nothing").findings
    assert (written.severity, crashed.severity, fine) == ("unchecked", "unchecked", None)
    assert "exit code 3" in crashed.text and not (tmp_path / "effect").exists()


def test_hanging_replay_is_stopped(app, monkeypatch) -> None:
    monkeypatch.setattr(limits, "CHECK_REPLAY_MS", 50)
    [finding] = check(app, "hang").findings
    assert finding.severity == "unchecked" and "didn't finish" in finding.text


def test_trial_loads_the_files_and_hides_the_message_of_their_error(app, tmp_path) -> None:
    (tmp_path / "checked.py").write_text("raise KeyError('SECRET'.lower())")
    refusal = check(app, "nothing", trial="1").refusal
    assert "KeyError" in refusal and "checked.py:1" in refusal and "secret" not in refusal


def test_trial_lacks_the_variables_that_the_old_code_has_set(app, tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("SHOP_SETTING", "old")
    line = 'assert os.environ.setdefault("SHOP_SETTING", "new") == "new"'
    (tmp_path / "checked.py").write_text(PROGRAM + line)
    assert check(app, "nothing", trial="1").findings == [None]


def test_check_obeys_the_rules_for_inspection() -> None:
    shop = Service("Shop", elsewhere=True)
    assert check(App(shop, inspection="off"), "nothing").is_off
    assert "signature" in check(App(shop), "nothing", is_verified=False).refusal
