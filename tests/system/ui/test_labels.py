"""Labels are shown with an invocation, and filter the list."""

import pytest
from tests.system.ui.conftest import Visitor
from tests.system.ui.running_shop import RunningShop

pytestmark = pytest.mark.slow


def test_label_links_to_its_invocations(visitor: Visitor, running: RunningShop) -> None:
    headers = {
        "x-perdure-labels": "show=Tea%2C%20Time",
        "x-perdure-deadline": "2h",
    }
    id = running.shop.send("Parcel/labelled/pack/send?delay=1h", "anna", **headers)
    page = visitor.open(f"invocations/{id}")
    facts = page.get_by_role("complementary", name="Details")
    facts.get_by_text("Deadline").wait_for()
    facts.get_by_role("link", name="show=Tea, Time").click()
    page.get_by_role("heading", name="Invocations 1", exact=True).wait_for()
    assert page.get_by_role("combobox", name="Filter").input_value() == 'label:"show=Tea, Time"'
    running.admin("PATCH", f"invocations/{id}/kill")
