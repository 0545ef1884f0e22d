"""The web UI shows what a stalled invocation is waiting for."""

import re
from collections.abc import Iterator

import pytest
from tests.system.ui.conftest import PICTURES, Visitor
from tests.system.ui.running_shop import RunningShop

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def running(chromium: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningShop]:
    running = RunningShop(tmp_path_factory.mktemp("waits"))
    running.deploy("stalled.py")
    yield running
    running.stop()


def test_timeline_shows_an_awaited_call_before_the_loaded_entries(
    visitor: Visitor, running: RunningShop
) -> None:
    id = running.shop.send("Stalled/parent/send", 220)
    page = visitor.open(f"invocations/{id}")
    page.locator(".counts li", has_text="219").wait_for()
    page.reload()
    page.locator(".child-state", has_text="KeyError").wait_for()
    page.get_by_text("Showing the latest 2").wait_for()
    page.screenshot(path=PICTURES / "waits-call.png", full_page=True)

    detail = running.admin("GET", f"perdure/invocations/{id}?last=200")
    del detail["reason"]["waits_for"]
    page.route(re.compile(rf"{id}\?last="), lambda route: route.fulfill(json=detail))
    page.reload()  # without an index, older entries are loaded until there is a step
    page.get_by_role("button", name="Stalled/child").first.wait_for()


def test_failures_of_a_step_are_counted_once(visitor: Visitor, running: RunningShop) -> None:
    page = visitor.open(f"invocations/{running.shop.send('Stalled/child/send', 7)}")
    page.locator("tbody .phase-failed").first.wait_for(state="attached")
    page.get_by_role("button", name="failed attempts").wait_for()
    page.get_by_role("button", name="Handler attempts", exact=True).wait_for()
    page.screenshot(path=PICTURES / "waits-step.png", full_page=True)


def test_awaited_signal_has_a_row_and_counts_as_waiting(
    visitor: Visitor, running: RunningShop
) -> None:
    id = running.shop.send("Stalled/release/send")
    page = visitor.open(f"invocations/{id}", 390, "dark")
    page.locator(".step-text", has_text="wait for signal <b>cleared</b>").wait_for()
    assert (
        running.admin("GET", f"perdure/invocations/{id}/times")["phases"][-1]["kind"] == "waiting"
    )
    page.get_by_text(f"perdure debug {id} YOUR_PROGRAM.py").wait_for()
    page.screenshot(path=PICTURES / "waits-signal.png", full_page=True)


def test_deadlock_needs_attention(visitor: Visitor, running: RunningShop) -> None:
    running.shop.send("Loop/a/enter/send", "b")
    running.shop.send("Loop/b/enter/send", "a")
    page = visitor.open("invocations?view=attention")
    link = page.locator(".message", has_text="Deadlock").get_by_role("link", name="Loop/a")
    link.click()
    page.get_by_role("region", name="Deadlock").wait_for()
