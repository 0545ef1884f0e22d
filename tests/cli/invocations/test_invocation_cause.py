"""``describe``, ``inspect`` and ``debug`` lead from a waiting invocation to its cause."""

import asyncio

import pytest
from tests.cli.terminal import Terminal
from tests.support.polling import wait_for

from perdure import App, Embedded, Service, Workflow, handler, promise, running, signal, step, sync
from perdure.cli.development.debugging.session import Session
from perdure.cli.development.debugging.subject import (
    CannotDebug,
    Description,
    Link,
    Reason,
    Subject,
    Why,
)
from perdure.sdk.serving.replay import Recording

stores = Service("Stores")


@stores.handler
async def import_store(store: int) -> None:
    if store == 110:
        await signal("cleared:Lights", bool)


@stores.handler
async def import_all() -> None:
    await asyncio.gather(*(import_store(store) for store in range(130)))


@stores.handler
def clear_in_thread(id: str) -> None:
    sync.running(id).signal("other", 1)


@step
async def tally(scan: str, items: list[str]) -> None: ...


@stores.handler
async def count_stock() -> None:
    await tally("x" * 4_000_000, ["tea"] * 5000)


class Clearance(Workflow):
    verdict = promise(bool)

    @handler
    async def run(self, id: str) -> None:
        await running(id).signal("cleared:lights", True)
        await self.verdict.resolve(False)


@pytest.fixture
def embedded() -> Embedded:
    return Embedded(None, App(stores, Clearance, inspection="open"), admin="127.0.0.1:0")


@pytest.mark.long
def test_commands_lead_to_a_straggler(
    embedded: Embedded, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    with embedded as engine:
        terminal, url = Terminal(capsys, monkeypatch), ("--admin-url", embedded.admin_url)
        parent = engine.send(import_all)

        def run(command, *options):
            return terminal.type("invocations", command, parent.id, *options, *url)

        # While results are arriving, the parent alternates between running and waiting.
        why = wait_for(
            lambda: run("describe", "--json").json["why"],
            lambda found: "cleared:Lights" in found["sentence"],
        )
        advice = f"perdure invocations inspect {why['chain'][1]['id']}\n"
        wait_for(lambda: run("describe").out, lambda text: advice in text)
        inspected = wait_for(
            lambda: run("inspect").out,
            lambda text: "Waiting for 1 of 130" in text and text.endswith(advice),
        )
        assert "store = 110" in inspected and "store = 50" not in inspected


@pytest.mark.long
def test_signal_under_another_name_is_traced_to_its_line(
    embedded: Embedded, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    with embedded as engine:
        terminal, url = Terminal(capsys, monkeypatch), ("--admin-url", embedded.admin_url)
        waiting = engine.send(import_store, 110)
        wait_for(lambda: waiting.describe().reason, lambda text: "cleared" in text)
        sender = engine.send(Clearance("a").run, waiting.id)
        sender.result()
        wait_for(
            lambda: terminal.type("invocations", "describe", waiting.id, *url).out,
            lambda text: "; it has received signal 'cleared:lights'" in text,
        )
        assert waiting.id in terminal.type("invocations", "describe", sender.id, *url).out
        report = str(sender.inspect())
        assert "#1 signal cleared:lights" in report and f"to = '{waiting.id}'" in report
        assert 'running(id).signal("cleared:lights", True)' in report
        assert "#2 resolve promise verdict" in report and "value = False" in report
        in_thread = engine.send(clear_in_thread, waiting.id)
        in_thread.result()
        assert 'sync.running(id).signal("other", 1)' in str(in_thread.inspect())


@pytest.mark.long
def test_one_step_is_shown_in_full(
    embedded: Embedded, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    with embedded as engine:
        terminal, started = Terminal(capsys, monkeypatch), engine.send(count_stock)
        started.result()
        command = ("invocations", "inspect", started.id, "--admin-url", embedded.admin_url)
        shown = terminal.type(*command, "--step", "1")
        assert shown.out.count('  "tea"') == 5000 and "scan may be truncated" in shown.err
        assert "no step or call #0" in terminal.type(*command, "--step", "0").err


def test_deadlock_leads_to_the_next_invocation_that_has_started() -> None:
    statuses = {"a": "suspended", "b": "pending", "c": "suspended", "d": "pending"}
    chain = tuple(Link(id, status=status) for id, status in statuses.items())
    assert Why("", chain, tuple(statuses)).find_next() == "c"
    why = Why("a deadlock", chain[1:] + chain[:1], tuple(statuses))
    queued = Description("b", "Stores/import_all", reason=Reason("", "held by c"), why=why)
    recording = Recording("Stores", "import_all", 7, b"")._replace(has_begun=False)
    with pytest.raises(CannotDebug, match="held by c") as raised:
        Session(Subject(queued, recording), App(stores), "app.py", "").run(print)
    assert "perdure debug c app.py" in raised.value.advice
