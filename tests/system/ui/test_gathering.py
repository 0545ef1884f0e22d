"""The page of a handler says which of its calls run, and changes that."""

import pytest
from tests.system.ui.conftest import Visitor
from tests.system.ui.running_shop import RunningShop

pytestmark = pytest.mark.slow


def test_handler_gathers_calls(visitor: Visitor, running: RunningShop) -> None:
    page = visitor.open("services/Mails/confirm")
    settings = page.get_by_role("complementary", name="Settings")
    settings.get_by_text("Off (run every call)").wait_for()
    settings.get_by_role("button", name="Edit").click()
    form = page.get_by_role("dialog")
    form.get_by_label("Mode").select_option("Debounce (last call only)")
    form.get_by_label("Quiet period").fill("3s")
    form.get_by_label("Group by").fill("{input:/order}")
    form.get_by_role("button", name="Save").click()
    settings.get_by_text("Debounce, grouped by {input:/order}").wait_for()
    settings.get_by_role("button", name="Edit").click()
    form.get_by_label("If the previous run is unfinished").select_option("Wait for it to finish")
    form.get_by_label("Quiet period").fill("")
    form.get_by_role("button", name="Save").click()
    settings.get_by_text("run as soon as the previous run has finished").wait_for()
    running.admin("DELETE", "perdure/gatherings/Mails/confirm")
