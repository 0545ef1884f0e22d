"""The pages of streams and their subscriptions."""

import pytest
from tests.system.ui.conftest import Visitor
from tests.system.ui.running_shop import RunningShop

pytestmark = pytest.mark.slow


def test_subscription_says_what_its_worker_lacks(visitor: Visitor, running: RunningShop) -> None:
    page = visitor.open("streams")
    page.get_by_role("button", name="New subscription").click()
    page.get_by_role("textbox", name="Name").fill("feeds")
    page.get_by_role("textbox", name="Streams").fill("feed/*")
    page.get_by_role("textbox", name="Target").fill(f"{running.shop.url}/Feeds/take")
    page.get_by_role("button", name="Save").click()
    page.get_by_text("No matching streams yet.").wait_for()
    running.shop.put("perdure/streams/feed/1", ["one", "two"])
    page.get_by_text("responded with status 404").wait_for()
    row = page.get_by_role("table", name="Streams").get_by_role("row").filter(has_text="feed/1")
    assert row.get_by_role("cell").last.text_content() == "2"
    row.get_by_role("link").click()
    page.locator("pre", has_text='"one" "two"').wait_for()
    page.go_back()
    page.get_by_role("button", name="Remove").click()
    page.get_by_role("dialog").get_by_role("button", name="Remove").click()
    page.get_by_role("table", name="Subscriptions").wait_for()
    assert page.get_by_role("link", name="feeds").count() == 0
