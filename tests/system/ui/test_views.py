"""Lists, comparisons, exports and the search show what is true."""

import re
import urllib.request
from collections.abc import Iterator

import pytest
from tests.system.ui.conftest import PICTURES, Visitor
from tests.system.ui.downloads import download
from tests.system.ui.running_shop import RunningShop

pytestmark = pytest.mark.slow

PHONE = 390


@pytest.fixture(scope="module")
def running(chromium: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningShop]:
    running = RunningShop(tmp_path_factory.mktemp("views"))
    labels = {"x-perdure-labels": "customer=acme"}
    running.shop.call("Wallet/w-7/receive", 1, **labels)
    running.shop.send("Mails/confirm/send", {"customer": "a@full.example", "order": "1"}, **labels)
    running.shop.send("Stock/tea/reserve/send", {"order": "1", "count": 5000})
    for rows in (520, 521):
        running.shop.send("Imports/catalogue/send", rows, f"import {rows}")
    for number in range(55):
        running.shop.send("Reports/nightly/send?delay=9h", "today", f"report {number}")
    yield running
    running.stop()


def test_status_from_a_link_is_shown_and_can_be_removed(visitor: Visitor) -> None:
    page = visitor.open("invocations?status=backing-off,paused&label=customer%3Dacme", PHONE)
    page.get_by_role("heading", name="Invocations 1", exact=True).wait_for()
    field = page.get_by_role("combobox", name="Filter")
    assert field.input_value() == "status:backing-off,paused label:customer=acme"
    page.screenshot(path=PICTURES / "views-filter.png")
    page.get_by_role("link", name="Remove status:").click()
    page.get_by_role("heading", name="Invocations 2", exact=True).wait_for()


def test_tab_is_not_selected_if_the_filter_replaces_it(visitor: Visitor) -> None:
    page = visitor.open("invocations?view=paused&status=scheduled")
    assert page.locator(".tabs [aria-current]").inner_text() == "All"


def test_older_rows_are_updated(visitor: Visitor, running: RunningShop) -> None:
    pages = [visitor.open(f"invocations?service=Reports&view={v}") for v in ("all", "scheduled")]
    for page in pages:
        page.get_by_role("button", name="Older").click()
        page.get_by_role("heading", name=re.compile(" 55$")).wait_for()
    running.admin("PATCH", f"perdure/invocations/{running.shop.sent['report 1']}/start")
    pages[0].locator("td.status-column", has_text="succeeded").wait_for()
    pages[1].get_by_role("heading", name="Scheduled 54").wait_for()


def test_url_carries_the_column_layout(visitor: Visitor) -> None:
    page = visitor.open("invocations?service=Wallet")
    page.get_by_text("Columns", exact=True).click()
    page.get_by_role("checkbox", name="Called by").check()
    page.get_by_role("separator", name="Width of Invocation").press("ArrowLeft")
    page.wait_for_url(re.compile("columns=caller&widths=target-"))
    width = page.locator("th.target-column").evaluate("head => head.style.width")
    own = visitor.open("invocations?service=Wallet")
    own.wait_for_url(page.url)
    page.evaluate("localStorage.clear()")
    shared = visitor.open(page.url.partition("/ui/")[2])
    shared.get_by_role("columnheader", name="Called by").wait_for()
    assert shared.locator("th.target-column").evaluate("head => head.style.width") == width
    assert shared.evaluate("localStorage.length") == 0


def test_comparison_reads_whole_journals(visitor: Visitor, running: RunningShop) -> None:
    one, other = (running.shop.sent[f"import {rows}"] for rows in (520, 521))
    for id in (one, other):
        urllib.request.urlopen(f"{running.shop.url}/restate/invocation/{id}/attach").close()
    page = visitor.open(f"compare/{one}/{other}")
    page.get_by_role("heading", name="The first difference is at step 522").wait_for()
    assert "import_row" in page.locator("tr.differs").inner_text()
    page.screenshot(path=PICTURES / "views-compare.png")


def test_any_id_can_be_compared(visitor: Visitor, running: RunningShop) -> None:
    page = visitor.open(f"compare/{running.shop.sent['import 520']}", PHONE)
    field = page.get_by_role("textbox", name="Invocation ID")
    field.fill("inv_mistyped")
    field.press("Enter")
    page.get_by_role("alert").wait_for()
    assert field.input_value() == "inv_mistyped"
    page.screenshot(path=PICTURES / "views-compare-id.png")
    visitor.faults[:] = [fault for fault in visitor.faults if "inv_mistyped" not in fault]
    field.fill(f" {running.shop.sent['Stock/tea/reserve/send']} ")
    field.press("Enter")
    page.get_by_role("heading", name="The first difference is at step 2").wait_for()


def test_export_stands_still(visitor: Visitor, running: RunningShop) -> None:
    page = visitor.open(f"invocations/{running.shop.order(1, note='gift')}")
    page.get_by_role("region", name="Steps").get_by_text("sleep").first.wait_for()
    page.get_by_role("button", name="Export").click()
    file = download(page, page.get_by_role("dialog").get_by_role("button", name="Export"))
    page = visitor.open("file")
    page.clock.set_fixed_time("2099-01-01T00:00:00Z")
    page.reload()
    page.locator("input[type=file]").set_input_files(file)
    row = page.get_by_role("row").filter(has_text="sleep").first
    assert "days" not in row.get_by_role("cell").last.inner_text()


@pytest.mark.parametrize(
    ("text", "terms"),
    [
        ("customer=acme", "label:customer=acme"),
        ("Wallet/w-7/receive", "service:Wallet handler:receive key:w-7"),
    ],
)
def test_search_finds_what_the_ui_prints(visitor: Visitor, text: str, terms: str) -> None:
    page = visitor.open("invocations")
    field = page.get_by_role("combobox", name="Filter")
    field.fill(text)
    field.press("Enter")
    page.get_by_role("heading", name=re.compile("^Invocations [12]$")).wait_for()
    assert field.input_value() == terms
    page.get_by_role("combobox", name="Search").fill(text)
    page.get_by_role("option", name="Wallet/w-7/receive succeeded").click()
    page.wait_for_url("**/invocations/inv_*")
