"""The page for SQL statements."""

import pytest
from tests.system.ui.conftest import Visitor
from tests.system.ui.running_shop import RunningShop

pytestmark = pytest.mark.slow


def test_sql_is_completed_and_run(visitor: Visitor, running: RunningShop) -> None:
    page = visitor.open("sql")
    field = page.get_by_role("textbox", name="Query")
    field.fill("")
    field.press_sequentially("select target from sys_invocation_s")
    page.get_by_role("button", name="sys_invocation_state").wait_for()
    field.fill("select distinct target_service_n")
    field.press("End")
    field.press_sequentially("a")
    page.get_by_role("button", name="target_service_name").wait_for()
    field.press("Tab")
    field.press_sequentially(" from sys_invocation")
    field.press("Control+Enter")
    page.get_by_role("cell", name="Checkout").wait_for()


def test_long_sql_result_is_shown_in_parts(visitor: Visitor, running: RunningShop) -> None:
    page = visitor.open("sql")
    columns = "information_schema.columns"
    statement = f"select a.column_name, 9007199254740993 as n from {columns} a, {columns} b"
    page.get_by_role("textbox", name="Query").fill(f"{statement} limit 2500")
    page.get_by_role("button", name="Run", exact=True).click()
    page.get_by_role("heading", name="2,500 rows", exact=True).wait_for()
    rows = page.get_by_role("region", name="Rows").locator("tbody tr")
    assert rows.count() == 1000
    assert rows.last.get_by_text("9007199254740993").count() == 1
    page.get_by_role("button", name="More").click()
    rows.nth(1999).wait_for()


def test_sql_that_is_not_drawn_yet_is_completed_and_run(
    visitor: Visitor, running: RunningShop
) -> None:
    page = visitor.open("sql")
    field = page.get_by_role("textbox", name="Query")
    field.fill("select target_service_n")
    page.get_by_role("status").get_by_role("button", name="target_service_name").wait_for()
    field.evaluate(
        """(field) => {
            const press = (key, ctrlKey) => field.dispatchEvent(
                new KeyboardEvent("keydown", { key, ctrlKey, bubbles: true, cancelable: true }));
            const type = (text) => {
                field.setRangeText(text, field.selectionStart, field.selectionEnd, "end");
                field.dispatchEvent(new InputEvent("input", { bubbles: true }));
            };
            type("a");
            press("Tab", false);
            type(" from sys_invocation limit 1");
            press("Enter", true);
        }"""
    )
    page.get_by_role("columnheader", name="target_service_name").wait_for()
    assert field.input_value() == "select target_service_name from sys_invocation limit 1"
