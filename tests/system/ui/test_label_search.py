"""Pasting a label's value into a search box finds its invocations."""

from collections.abc import Iterator

import pytest
from tests.system.ui.conftest import PICTURES, Visitor
from tests.system.ui.running_shop import RunningShop

pytestmark = pytest.mark.slow

CUSTOMER = "Tea, Time & Co"


@pytest.fixture(scope="module")
def running(chromium: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningShop]:
    """A shop in which newer invocations have pushed a customer's off the first page."""
    running = RunningShop(tmp_path_factory.mktemp("label-search"))
    labels = {"x-perdure-labels": "customer=Tea%2C%20Time%20%26%20Co"}
    running.shop.send("Stock/tea/reserve/send", {"order": "1", "count": 5000}, "stock", **labels)
    running.shop.send("Wallet/w-17/receive/send", 1, **labels)
    for number in range(60):
        running.shop.send(f"Wallet/other-{number}/receive/send", 1)
    yield running
    running.stop()


def test_global_search_finds_a_label_by_its_value(visitor: Visitor, running: RunningShop) -> None:
    page = visitor.open("services", 1440)
    search = page.get_by_role("combobox", name="Search")
    search.fill(CUSTOMER)
    page.get_by_role("option", name="Wallet/w-17/receive").wait_for()
    page.screenshot(path=PICTURES / "search-label.png")
    page.get_by_role("option", name="Stock/tea/reserve").click()
    page.wait_for_url(f"**/invocations/{running.shop.sent['stock']}")
    search.fill(CUSTOMER)
    search.press("Enter")
    page.get_by_role("heading", name="Invocations 2", exact=True).wait_for()


def test_filter_follows_a_label_value(visitor: Visitor) -> None:
    page = visitor.open("invocations")
    field = page.get_by_role("combobox", name="Filter")
    field.fill(CUSTOMER)
    field.press("Enter")
    page.get_by_role("heading", name="Invocations 2", exact=True).wait_for()
    assert field.input_value() == f'label:"customer={CUSTOMER}"'
