"""A skipped night is pointed out by the web UI until it is backfilled."""

from datetime import UTC, datetime, timedelta

import pytest
from tests.support.polling import wait_for
from tests.system.ui.conftest import PICTURES, Visitor
from tests.system.ui.running_program import RunningProgram

pytestmark = pytest.mark.long

PROGRAM = """
from perdure import Service

billing = Service("Billing")

@billing.handler
async def charge() -> None: ...
"""
HANDLER = "perdure/services/Billing/handlers/charge"
SCHEDULE = "perdure/schedules/nightly"


@pytest.fixture
def node(tmp_path):
    (tmp_path / "nightly.py").write_text(PROGRAM)
    node = RunningProgram(tmp_path / "nightly.py", tmp_path, "")
    yield node
    node.stop()


def skip_a_night(node):
    """Lets a daily run fall due while an earlier one is held, and returns its planned time."""
    node.admin("POST", f"{HANDLER}/pause", {})
    due = (datetime.now(UTC) + timedelta(seconds=4)).strftime("%Y-%m-%dT%H:%M:%S.000Z")
    node.admin("PUT", SCHEDULE, {"call": "Billing/charge", "every": "1d", "from": due})
    node.admin("POST", f"{SCHEDULE}/trigger", {})
    wait_for(lambda: node.admin("GET", SCHEDULE), lambda found: "gaps" in found)
    node.admin("POST", f"{HANDLER}/resume", {})
    return due


def test_skipped_night_is_shown_until_it_is_backfilled(browser, node):
    due = skip_a_night(node)
    visitor = Visitor({}, browser, node)
    page = visitor.open("schedules")
    page.get_by_role("table", name="Schedules").get_by_text("1 skipped run").wait_for()
    page.screenshot(path=PICTURES / "skipped-run-list.png")
    page.get_by_role("link", name="nightly").click()
    notice = page.get_by_role("region", name="Missed and skipped runs")
    command = f"perdure schedules backfill nightly --from {due} --to {due}"
    assert notice.locator("pre").inner_text() == command
    assert "only if the handler uses its scheduled time" in notice.inner_text()
    page.screenshot(path=PICTURES / "skipped-run.png")

    phone = visitor.open("schedules/nightly", width=390)
    phone.get_by_text(command).wait_for()
    assert phone.evaluate("document.documentElement.scrollWidth") <= 390
    phone.screenshot(path=PICTURES / "skipped-run-phone.png")

    notice.get_by_role("button", name="Start 1 skipped run").click()
    page.get_by_role("dialog").get_by_role("button", name="Start 1 skipped run").click()
    notice.wait_for(state="detached")
    runs = page.get_by_role("table", name="Runs")
    runs.get_by_role("row").filter(has_text="backfill").get_by_text("succeeded").wait_for()
    visitor.close()
