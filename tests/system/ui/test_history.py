"""The history of the last hour, week and month, and the failures behind its bars."""

import time
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest
from tests.support.polling import wait_for
from tests.system.ui.conftest import DEADLINE_MS, PICTURES, Visitor
from tests.system.ui.running_shop import RunningShop

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page

pytestmark = pytest.mark.slow

RETENTION = {
    "PERDURE_RETENTION__WORKFLOW_COMPLETION": "1s",
    "PERDURE_RETENTION__FAILURES": "3d",
}
TOTALS = "[aria-label='Totals by handler']"
COUNT_REQUESTS = """
window.asked = [];
const load = window.fetch;
window.fetch = (target, options) => (asked.push(String(target)), load(target, options));
"""


@pytest.fixture(scope="module")
def running(chromium: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningShop]:
    """An archived failure, an expired one, a missed deadline and a cancellation."""
    running = RunningShop(tmp_path_factory.mktemp("history"), **RETENTION)
    running.deploy("week.py")
    shop = running.shop
    shop.send("Refund/valid/run/send", True)
    archived = shop.send("Refund/invalid/run/send", False, "archived")
    for _ in range(8):
        shop.call("Refund/invalid/progress")
    shop.send("Quotes/hurry/send")
    shop.send("Codes/check/send")
    running.admin("PATCH", f"invocations/{shop.send('Quotes/linger/send')}/cancel")
    for name in ("1h", "7d", "30d"):
        _wait_for_counts(running, name)
    wait_for(lambda: running.admin("GET", f"perdure/invocations/{archived}").get("is_archived"))
    wait_for(lambda: not running.admin("GET", "perdure/invocations?service=Codes")["invocations"])
    yield running
    running.stop()


def _wait_for_counts(running: RunningShop, range_name: str) -> None:
    wait_for(
        lambda: running.admin("GET", f"perdure/history?range={range_name}")["points"],
        lambda points: sum(point["ended"] for point in points) == 13,
    )


def _cells(page: "Page", table: str, name: str) -> list[str]:
    row = page.locator(f"{table} tr", has=page.get_by_role("link", name=name, exact=True))
    row.wait_for()
    return row.locator("td").all_inner_texts()


@pytest.mark.parametrize("title", ["1 hour", "7 days", "30 days"])
def test_overview_counts_each_handler(visitor: Visitor, title: str) -> None:
    page = visitor.open("")
    page.get_by_role("link", name=title).click()
    page.locator(".history [aria-current]", has_text=title).wait_for()
    caption = "13 invocations finished since counting began"
    assert "23 % failed" in page.locator("figcaption", has_text=caption).inner_text()
    assert _cells(page, TOTALS, "Refund/run")[1:3] == ["2", "50 % (1)"]
    assert _cells(page, TOTALS, "Quotes/linger")[1:3] == ["1", "0 %"]
    _, _, failed, median, p95 = _cells(page, TOTALS, "Quotes/hurry")
    assert (failed, median) == ("100 % (1)", p95)
    assert median.endswith("s")
    assert _cells(page, "[aria-label=Services]", "Refund")[2:4] == ["2 runs", "50 %"]


def test_workflow_counts_its_runs_on_the_other_pages(visitor: Visitor) -> None:
    page = visitor.open("services")
    page.locator("tr", has_text="Refund").get_by_text("50 %").wait_for()
    page = visitor.open("services/Refund?range=7d")
    assert "50 % failed" in page.locator("figcaption", has_text="2 runs finished").inner_text()
    assert _cells(page, TOTALS, "progress")[1:3] == ["8", "0 %"]


@pytest.mark.parametrize("range_name", ["1h", "7d", "30d"])
def test_bar_lists_a_missed_deadline_but_no_cancellation(visitor: Visitor, range_name: str) -> None:
    page = visitor.open(f"services/Quotes?range={range_name}")
    page.locator(".periods a").click()
    page.reload()  # The period is in the URL.
    page.locator(".period table").wait_for()
    assert page.locator(".period .handler").all_inner_texts() == ["hurry"]
    assert "expired" not in page.locator(".period").inner_text()
    page.get_by_role("link", name="Close").click()
    page.locator(".period").wait_for(state="detached")


def test_bar_says_that_its_failures_have_expired(visitor: Visitor) -> None:
    page = visitor.open("services/Codes?range=7d")
    page.locator(".periods a[tabindex='0']").press("Enter")
    page.locator(".period", has_text="1 failure has expired").wait_for()


@pytest.mark.parametrize(("width", "theme"), [(1280, "dark"), (390, "light")])
def test_bar_leads_to_an_archived_failure(visitor: Visitor, width: int, theme: str) -> None:
    from axe_playwright_python.sync_playwright import Axe

    page = visitor.open("services/Refund?range=7d", width, theme)
    page.locator(".periods a").click()
    page.locator(".period table").wait_for()
    page.screenshot(path=PICTURES / f"history-{width}-{theme}.png", full_page=True)
    assert page.evaluate("document.documentElement.scrollWidth") <= width
    rules = {"runOnly": ["wcag2a", "wcag2aa", "wcag21aa"]}
    assert Axe().run(page, context=".history", options=rules).response["violations"] == []

    page.locator(".period a.target").click()
    page.locator(".subject .tag", has_text="archived").wait_for()
    assert page.locator(".cause", has_text="is archived until").count() == 1


def test_archived_failure_says_when_it_is_deleted(visitor: Visitor, running: RunningShop) -> None:
    id = running.shop.sent["archived"]
    page = visitor.open(f"invocations/{id}")
    until = page.locator(".facts dl > div", has_text="Archived until").locator("time")
    expected = running.admin("GET", f"perdure/invocations/{id}")["archived_until"]
    assert until.get_attribute("datetime") == expected


def test_long_range_is_refreshed_once_a_minute(browser: "Browser", running: RunningShop) -> None:
    count = "asked.filter((url) => url.includes('range=30d')).length"
    with browser.new_context() as context:  # A stopped clock affects every page of its context.
        context.set_default_timeout(DEADLINE_MS)
        context.clock.install(time=0)
        context.clock.pause_at(time.time())
        context.add_init_script(COUNT_REQUESTS)
        page = context.new_page()
        page.goto(f"{running.url}/ui/?range=30d")
        page.locator(TOTALS).wait_for()
        context.clock.fast_forward(59_000)
        assert page.evaluate(count) == 1
        context.clock.fast_forward(1_000)
        assert page.evaluate(count) == 2
