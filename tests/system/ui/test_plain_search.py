"""Plain text in a search box finds an id or a name, or leads to a filter."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest
from tests.system.ui.conftest import PICTURES, Visitor
from tests.system.ui.orders import MARKUP
from tests.system.ui.running_shop import RunningShop

if TYPE_CHECKING:
    from playwright.sync_api import Page

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def running(chromium: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningShop]:
    running = RunningShop(tmp_path_factory.mktemp("search"))
    order = {"order": "1", "count": 5000}
    running.shop.send("Stock/tea/reserve/send", order, "stock", **{"x-perdure-labels": "shop=acme"})
    running.shop.send("Wallet/acme/receive/send", 1, **{"x-perdure-labels": "bank=acme"})
    yield running
    running.stop()


def _filter(page: "Page", text: str) -> None:
    field = page.get_by_role("combobox", name="Filter")
    field.fill(text)
    field.press("Enter")


def test_filter_follows_an_exact_match(visitor: Visitor, running: RunningShop) -> None:
    page, id = visitor.open("invocations"), running.shop.sent["stock"]
    for text, place in (
        ("wallet", "?service=Wallet"),
        ("reserve key:tea", "?key=tea&handler=reserve"),
        ("Wallet/receive", "?service=Wallet&handler=receive"),
        ("service:Stock", "?service=Stock"),
        (id, f"/{id}"),
    ):
        _filter(page, text)
        page.wait_for_url(f"**/invocations{place}")
    page.go_back()
    page.wait_for_url("**?service=Stock")


def test_filter_offers_filters_for_other_text(visitor: Visitor) -> None:
    page = visitor.open("invocations", 1024)
    for text, offer in (
        ("tea", "key:tea"),
        ("only 1000", 'error:"only 1000"'),
        ("wal", "service:Wallet"),
        ("acme", "label:shop=acme"),
    ):
        _filter(page, text)
        page.get_by_role("heading", name="Invocations 2", exact=True).wait_for()
        page.get_by_role("link", name=offer, exact=True).click()
        page.get_by_role("heading", name="Invocations 1", exact=True).wait_for()
    for text in ("user:42", MARKUP, "acme"):
        _filter(page, text)
        page.get_by_text(f"search for “{text}”").wait_for()
        assert page.get_by_text("Invalid filter").count() == 0
    assert page.get_by_role("button", name="Bulk action").count() == 0
    page.screenshot(path=PICTURES / "search-filter.png")
    _filter(page, "range:long")
    page.get_by_text("Invalid filter: range:long").wait_for()


def test_global_search_offers_filters(visitor: Visitor) -> None:
    page = visitor.open("services", 390)
    for text, offer, query in (
        ("left", "error:left", "error=left"),
        ("key:tea", "key:tea", "key=tea"),
        ("acme", "label:…=acme", "q=acme"),
    ):
        page.get_by_role("combobox", name="Search").fill(text)
        page.get_by_role("option", name=offer).click()
        page.wait_for_url(f"**/invocations?{query}")
    page.get_by_label("Label name").fill("shop")
    page.screenshot(path=PICTURES / "search-phone.png")
    page.keyboard.press("Enter")
    page.wait_for_url("**?label=shop%3Dacme")


def test_restricted_key_finds_only_its_own_services(visitor: Visitor, running: RunningShop) -> None:
    grant = {"name": "ada", "role": "viewer", "services": ["Wallet"]}
    key = running.admin("POST", "perdure/keys", grant)["key"]
    page = visitor.open("invocations", 1440)
    page.set_extra_http_headers({"authorization": f"Bearer {key}"})
    page.reload()
    for text in ("Stock", "Stock/reserve", running.shop.sent["stock"]):
        _filter(page, text)
        page.get_by_role("link", name=f"key:{text}", exact=True).wait_for()
        assert page.locator(".suggestions a").all_inner_texts() == [f"key:{text}", f"error:{text}"]
    _filter(page, "wallet")
    page.wait_for_url("**?service=Wallet")
    page.get_by_role("combobox", name="Search").fill("acme")
    page.get_by_role("option", name="bank=acme").wait_for()
    assert page.get_by_role("option", name="shop=acme").count() == 0
    page.screenshot(path=PICTURES / "search-global.png")
    # A restricted key may not read the shared filters.
    visitor.faults = [fault for fault in visitor.faults if not fault.endswith("/perdure/views")]
