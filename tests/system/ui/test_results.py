"""Streams and SQL results are shown and downloaded exactly."""

import json
import urllib.request
from collections.abc import Iterator
from typing import TYPE_CHECKING
from urllib.parse import quote

import pytest
from tests.system.ui.conftest import PICTURES, Visitor
from tests.system.ui.downloads import download
from tests.system.ui.running_shop import RunningShop

if TYPE_CHECKING:
    from playwright.sync_api import Page

pytestmark = pytest.mark.slow

PHONE = 390
IS_AT_END = """() => {
    const box = document.querySelector("pre.stream");
    return box.scrollTop > 0 && box.scrollHeight - box.scrollTop - box.clientHeight < 8;
}"""


@pytest.fixture(scope="module")
def running(chromium: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningShop]:
    running = RunningShop(tmp_path_factory.mktemp("results"))
    running.shop.send("Stock/tea/reserve/send", {"order": "1", "count": 5000})
    yield running
    running.stop()


def write(running: RunningShop, method: str, stream: str, text: str) -> None:
    url, headers = (
        f"{running.shop.url}/perdure/streams/{stream}",
        {"content-type": "application/json"},
    )
    request = urllib.request.Request(url, text.encode(), headers, method=method)
    urllib.request.urlopen(request, timeout=30).close()


def run_sql(page: "Page", statement: str) -> None:
    page.get_by_role("textbox", name="Query").fill(statement)
    page.get_by_role("textbox", name="Query").press("Control+Enter")


def test_stream_shows_each_message_as_written(visitor: Visitor, running: RunningShop) -> None:
    write(running, "PUT", "exact", '[9007199254740993, {"price": 1.10}]')
    write(running, "PUT", "words", '["one", "two"]')
    box = visitor.open("streams/of/exact").locator("pre.stream")
    assert box.inner_text() == '9007199254740993\n{"price": 1.10}'
    assert visitor.open("streams/of/words").locator("pre.stream").inner_text() == '"one"\n"two"'


def test_long_stream_is_complete_and_followed(visitor: Visitor, running: RunningShop) -> None:
    write(running, "PUT", "long", json.dumps(list(range(2500))))
    page = visitor.open("streams/of/long")
    box = page.locator("pre.stream", has_text="2499")
    assert box.inner_text().split() == [str(number) for number in range(2500)]
    write(running, "POST", "long", json.dumps(list(range(2500, 5500))))
    page.get_by_text("5,500 messages").wait_for()
    page.wait_for_function(IS_AT_END)
    page.screenshot(path=PICTURES / "views-stream.png")
    page.get_by_role("button", name="Show 500 earlier messages").click()
    write(running, "POST", "long", "5500")
    page.get_by_text("5,501 messages").wait_for()
    assert (len(box.inner_text().split()), box.evaluate("box => box.scrollTop")) == (5501, 0)


def test_sql_result_is_downloaded(visitor: Visitor) -> None:
    page = visitor.open("sql")
    run_sql(page, "select '=1+ü' as note, -9007199254740993 as n, 1.10::decimal(3, 2) as price")
    page.get_by_role("cell", name="1.10", exact=True).wait_for()
    expected = "\ufeffnote,n,price\r\n'=1+ü,-9007199254740993,1.10"
    assert download(page, page.get_by_text("Download CSV")).read_bytes() == expected.encode()
    rows = json.loads(
        download(page, page.get_by_text("Download JSON")).read_bytes(), parse_float=str
    )
    assert rows == [{"note": "=1+ü", "n": -9007199254740993, "price": "1.10"}]


def test_sql_example_lists_failed_handlers_with_times_in_utc(visitor: Visitor) -> None:
    page = visitor.open("sql")
    page.get_by_role("button", name="Failures and cancellations by handler").click()
    page.get_by_role("cell", name="reserve").wait_for()
    page.get_by_role("columnheader", name="last_failed_at (UTC)").wait_for()
    page.screenshot(path=PICTURES / "views-sql.png")


def test_sql_error_clears_the_result(visitor: Visitor) -> None:
    page = visitor.open("sql")
    run_sql(page, "select 1")
    page.get_by_role("region", name="Rows").wait_for()
    run_sql(page, "select nothing")
    page.get_by_role("alert").wait_for()
    visitor.faults[:] = [fault for fault in visitor.faults if not fault.endswith("/query")]
    assert page.get_by_role("region", name="Rows").count() == 0


def test_long_query_fits_a_phone(visitor: Visitor, running: RunningShop) -> None:
    statement = f"select '{'long' * 100}'"
    running.admin("PUT", f"perdure/views/{quote('sql: ' + 'name' * 20)}", {"content": statement})
    page = visitor.open("sql", PHONE)
    run_sql(page, statement)
    page.get_by_role("heading", name="History").wait_for()
    page.screenshot(path=PICTURES / "views-sql-phone.png", full_page=True)
    assert page.evaluate("document.documentElement.scrollWidth") == PHONE
