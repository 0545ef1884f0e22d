"""A failure stays in view after a new call has taken its key."""

import pytest
from tests.support.polling import wait_for
from tests.system.ui.conftest import PICTURES, Visitor
from tests.system.ui.running_shop import RunningShop

pytestmark = pytest.mark.slow

RETENTION = {"PERDURE_RETENTION__WORKFLOW_COMPLETION": "3s", "PERDURE_RETENTION__FAILURES": "3d"}


@pytest.fixture(scope="module")
def running(chromium, tmp_path_factory):
    running = RunningShop(tmp_path_factory.mktemp("replaced"), **RETENTION)
    running.deploy("week.py")
    yield running
    running.stop()


def test_new_run_leads_to_the_failure_that_it_replaced(visitor: Visitor, running: RunningShop):
    id = running.shop.send("Refund/17/run/send", False)
    wait_for(lambda: running.admin("GET", f"perdure/invocations/{id}").get("is_archived"))
    running.shop.send("Refund/17/run/send", False)  # A second failure is archived in its turn.

    page = visitor.open(f"invocations/{id}")
    page.locator(".facts dl > div", has_text="Replaced failure").get_by_role("link").click()
    page.locator(".facts dl > div", has_text="Rerun as").wait_for()
    page.get_by_text("the receipt is invalid").first.wait_for()
    page.screenshot(path=PICTURES / "replaced-failure.png", full_page=True)
    offered = page.locator(".subject button, .inspection button").all_inner_texts()
    assert offered == ["Purge"]
