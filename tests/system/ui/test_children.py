"""The page of an invocation shows how its children are doing."""

from collections.abc import Iterator

import pytest
from tests.system.ui.conftest import PICTURES, Visitor
from tests.system.ui.running_shop import RunningShop

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def running(chromium: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningShop]:
    running = RunningShop(tmp_path_factory.mktemp("children"))
    running.deploy("fan_out.py")
    yield running
    running.stop()


def test_rows_show_their_children_without_being_expanded(
    visitor: Visitor, running: RunningShop
) -> None:
    page = visitor.open(f"invocations/{running.shop.send('Rows/sheet/send', 5)}")
    page.get_by_role("heading", level=1).filter(has_text="KeyError").wait_for()
    assert "all of" in page.get_by_role("heading", level=1).inner_text()
    states = page.locator(".child-state")
    for text in ("row 12 has no price", "KeyError", "row 2 has no price", "<img src=x"):
        states.filter(has_text=text).wait_for()
    states.last.get_by_role("link").wait_for()  # the unique call
    assert page.locator("main img").count() == 0
    requests = [url for url in page.evaluate("asked") if "/children?" in url]
    assert requests[-1].count(",") == states.count() - 1 == 6
    page.screenshot(path=PICTURES / "children-rows.png")
    page.get_by_label("Failures only").check()
    page.get_by_role("button", name="Rows/index").wait_for(state="detached")
    assert states.count() == 4 and states.filter(has_text="KeyError").count() == 1
    page.get_by_label("Failures only").uncheck()
    page.get_by_role("button", name="Rows/index").click()
    page.get_by_role("region", name="Steps of Rows/index").wait_for()
    row = visitor.open("invocations?view=flight").get_by_role("row", name="held up by a failing")
    assert "sheet" in row.first.inner_text()


def test_fan_out_is_counted_with_failures_first(visitor: Visitor, running: RunningShop) -> None:
    path = f"invocations/{running.shop.send('Rows/sheet/send', 80)}"
    for width, theme in ((1280, "dark"), (390, "light")):
        page = visitor.open(path, width, theme)
        children = page.get_by_role("region", name="Children")
        for text in ("Show 6 more", "KeyError", "[encrypted TerminalError]"):
            children.get_by_text(text).wait_for()
        assert children.locator(".counts li").first.inner_text().split() == ["failed", "11"]
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        page.screenshot(path=PICTURES / f"children-{theme}.png")
    children.get_by_role("button", name="entry").first.click()
    page.get_by_role("region", name="Steps of Rows/row").wait_for()
    children.get_by_role("button", name="Show 6 more").click()
    children.get_by_role("listitem").filter(has_text="row 72").get_by_role("link").click()
    page.get_by_role("heading", level=1).filter(has_text="row 72 has no price").wait_for()


def test_failure_leads_to_the_child(visitor: Visitor, running: RunningShop) -> None:
    page = visitor.open(f"invocations/{running.shop.send('Rows/strict/send')}")
    page.get_by_role("region", name="Caused by").get_by_role("link", name="Rows/row").wait_for()
