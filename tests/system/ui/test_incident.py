"""During an incident, links lead from the overview to failed jobs, their cause and a retry."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.support.polling import wait_for
from tests.system.ui.conftest import PICTURES, Visitor
from tests.system.ui.running_program import RunningProgram

pytestmark = pytest.mark.slow


@pytest.fixture
def running(chromium: str, tmp_path: Path) -> Iterator[RunningProgram]:
    running = RunningProgram(Path(__file__).with_name("incident.py"), tmp_path, "")
    yield running
    running.stop()


def wait_until_listed(running: RunningProgram, query: str, count: int) -> None:
    path = f"perdure/invocations?limit=1000&{query}"
    wait_for(lambda: len(running.admin("GET", path)["invocations"]), lambda found: found == count)


def retry(visitor: Visitor, text: str, count: int) -> None:
    """Starts over the overview's group that contains ``text``."""
    page = visitor.open("")
    row = page.get_by_role("table", name="Failed").get_by_role("row").filter(has_text=text)
    row.get_by_role("button", name="Start over").click()
    page.get_by_text(f"{count} will start over.").wait_for()
    page.locator("dialog button[type=submit]").click()
    page.get_by_role("table", name="Outcomes").wait_for()


def test_links_lead_from_the_overview_to_a_successful_retry(
    visitor: Visitor, running: RunningProgram, tmp_path: Path
) -> None:
    for number in range(3):
        running.shop.send("Post/deliver/send", f"no route to depot {number}")
    running.shop.send("Post/deliver/send", "<b>still</b> no route to depot 7")
    running.shop.send("Post/weigh/send", **{"x-perdure-deadline": "1s"})
    cancelled = running.shop.send("Post/weigh/send")
    running.admin("PATCH", f"invocations/{cancelled}/cancel")
    running.shop.send("Post/weigh/send")
    running.shop.send("Post/stamp/send")
    wait_until_listed(running, "result=failed,cancelled", 6)
    page = visitor.open("")
    for path, table in (("", "Failed"), ("services/Post", "Activity")):
        page.goto(f"{running.url}/ui/{path}")
        page.get_by_role("table", name=table).wait_for()
        for width in (390, 1440):
            page.set_viewport_size({"width": width, "height": 900})
            page.screenshot(path=PICTURES / f"incident-{table}-{width}.png", full_page=width < 500)
            assert page.evaluate("document.documentElement.scrollWidth") <= width
    for handler, link in (("deliver", "4 failed"), ("weigh", "1 failed"), ("weigh", "1 running")):
        page.get_by_role("row", name=handler).get_by_role("link", name=link).click()
        page.get_by_role("heading", name=f"Invocations {link[0]}", exact=True).wait_for()
        page.go_back()

    page.get_by_role("link", name="Overview").click()
    page.get_by_role("link", name="<b>still</b>").wait_for()
    page.get_by_role("link", name="no route to depot 2").click()
    page.get_by_role("heading", name="Invocations 3", exact=True).wait_for()
    page.locator("main a[href^='invocations/inv_']").first.click()
    page.get_by_role("complementary", name="Details").wait_for()
    page.get_by_text("no route to depot 2").first.wait_for()

    (tmp_path / "repaired").touch()
    retry(visitor, "depot 2", 3)
    wait_until_listed(running, "handler=deliver&result=succeeded", 3)
    page.reload()
    page.locator("dt:text-is('Rerun as') + dd a").click()
    page.get_by_role("heading", level=1, name="Succeeded after").wait_for()
    retry(visitor, "Missed deadline", 1)
    wait_until_listed(running, "handler=weigh&result=succeeded", 2)
    wait_until_listed(running, "result=unresolved", 1)
    wait_until_listed(running, "result=failed&error=no+route", 4)
    visitor.open("").locator("table[aria-label=Failed] tbody tr:only-child").wait_for()


def test_failed_call_is_retried_through_its_caller(
    visitor: Visitor, running: RunningProgram, tmp_path: Path
) -> None:
    running.shop.send("Office/forward/send", "lost")
    running.shop.call("Office/tolerate", "torn")
    wait_until_listed(running, "result=unresolved", 3)
    (tmp_path / "repaired").touch()
    page = visitor.open("")
    page.get_by_role("row").filter(has_text="torn").get_by_text("Start over").click()
    page.get_by_role("dialog").get_by_text("carried on").wait_for()
    assert page.locator("dialog button[type=submit]").is_disabled()
    retry(visitor, "Office/forward", 1)
    wait_until_listed(running, "result=unresolved", 1)


def test_group_says_if_its_messages_differ(visitor: Visitor, running: RunningProgram) -> None:
    for number, error in enumerate(("busy", "no such number")):
        running.shop.send("Office/phone/send", error)
        running.shop.send("Post/deliver/send", f"no route to depot {number}")
    wait_until_listed(running, "result=unresolved", 4)
    rows = visitor.open("").get_by_role("row").filter(has_text="messages differ")
    assert "Office/phone" in rows.inner_text()
