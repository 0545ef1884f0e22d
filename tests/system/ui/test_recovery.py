"""After an outage, the most prominent action keeps completed work, and acts on what it showed."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.support.polling import wait_for
from tests.system.ui.conftest import PICTURES, Visitor
from tests.system.ui.running_program import RunningProgram

pytestmark = pytest.mark.slow


@pytest.fixture
def running(chromium: str, tmp_path: Path) -> Iterator[RunningProgram]:
    running = RunningProgram(Path(__file__).with_name("outage.py"), tmp_path, "")
    yield running
    running.stop()


def wait_until_listed(running: RunningProgram, query: str, count: int) -> list[str]:
    def read_ids() -> list[str]:
        page = running.admin("GET", f"perdure/invocations?limit=1000&{query}")
        return [each["id"] for each in page["invocations"]]

    return wait_for(read_ids, lambda ids: len(ids) == count)


def count_effects(folder: Path) -> tuple[int, int]:
    """Returns the number of charges and of receipts."""
    charges, receipts = (len((folder / n).read_text().split()) for n in ("charges", "receipts"))
    return charges, receipts


def confirm(page: Any, forecast: str) -> None:
    page.get_by_role("dialog").get_by_text(forecast).wait_for()
    page.locator("dialog button[type=submit]").click()


def test_most_prominent_button_charges_nobody_twice(
    visitor: Visitor, running: RunningProgram, tmp_path: Path
) -> None:
    for _ in range(50):
        running.shop.send("Billing/invoice/send")
    wait_until_listed(running, "result=failed", 50)
    (tmp_path / "repaired").touch()
    page = visitor.open("")
    page.get_by_role("table", name="Failed").wait_for()
    for width in (390, 1360):
        page.set_viewport_size({"width": width, "height": 900})
        page.screenshot(path=PICTURES / f"recovery-overview-{width}.png")
        assert page.evaluate("document.documentElement.scrollWidth") <= width
    page.locator("main button.main").click()
    page.get_by_text("50 will continue.").wait_for()
    page.screenshot(path=PICTURES / "recovery-preview.png")
    page.locator("dialog button.main").click()
    page.get_by_role("heading", name="Continue from failure: 50 succeeded").wait_for()
    page.screenshot(path=PICTURES / "recovery-job.png")
    wait_until_listed(running, "result=succeeded", 50)
    assert count_effects(tmp_path) == (50, 50)


def test_overview_counts_and_continues_requests_rather_than_their_calls(
    visitor: Visitor, running: RunningProgram, tmp_path: Path
) -> None:
    for _ in range(5):
        running.shop.send("Billing/checkout/send")
    wait_until_listed(running, "result=unresolved", 15)
    (tmp_path / "repaired").touch()
    page = visitor.open("")
    page.get_by_role("heading", level=1, name="5 invocations have failed").wait_for()
    table = page.get_by_role("table", name="Failed")
    request, *calls = table.locator(".name-cell").all_inner_texts()
    assert (request, {*calls}) == ("Billing/checkout", {"Billing/renew", "Billing/invoice"})
    assert table.get_by_role("button").all_inner_texts() == ["Continue from failure", "Start over"]
    page.screenshot(path=PICTURES / "recovery-calls.png")
    table.get_by_role("button").first.click()
    confirm(page, "5 will continue, along with 10 failed calls.")
    wait_until_listed(running, "result=succeeded", 15)
    assert count_effects(tmp_path) == (5, 5)


def test_page_shows_the_first_failure_after_continuing(
    visitor: Visitor, running: RunningProgram, tmp_path: Path
) -> None:
    id = running.shop.send("Billing/invoice/send")
    wait_until_listed(running, "result=failed", 1)
    (tmp_path / "repaired").touch()
    page = visitor.open(f"invocations/{id}")
    page.get_by_role("button", name="Continue from failure").click()
    confirm(page, "1 will continue.")
    page.get_by_role("heading", level=1, name="Succeeded after").wait_for()
    assert (
        "the mail server is down" in page.get_by_role("region", name="First failure").inner_text()
    )
    page.get_by_role("heading", name="Step send_receipt failed").wait_for(state="detached")
    page.screenshot(path=PICTURES / "recovery-continued.png")
    page.get_by_role("button", name="Failed, then continued").click()
    page.locator(".step-detail").get_by_text("the mail server is down").wait_for()


def test_restarted_saga_is_announced_and_linked(
    visitor: Visitor, running: RunningProgram, tmp_path: Path
) -> None:
    id = running.shop.send("Billing/invoice_in_saga/send")
    wait_until_listed(running, "result=failed", 1)
    (tmp_path / "repaired").touch()
    page = visitor.open(f"invocations/{id}")
    page.get_by_role("button", name="Continue from failure").click()
    page.get_by_role("dialog").get_by_text("1 with a warning").wait_for()
    page.screenshot(path=PICTURES / "recovery-warning.png")
    assert page.locator("dialog button.main").count() == 0
    confirm(page, "1 with a warning: a saga's block runs again")
    (rerun,) = wait_until_listed(running, "result=succeeded", 1)
    page.locator(".outcome").get_by_role("link").click()
    page.get_by_role("heading", level=1, name="Succeeded after").wait_for()
    assert rerun != id and page.url.endswith(rerun)


def test_rerun_shows_its_warnings_first(
    visitor: Visitor, running: RunningProgram, tmp_path: Path
) -> None:
    id = running.shop.send("Billing/invoice_today/send")
    wait_until_listed(running, "result=succeeded", 1)
    page = visitor.open(f"invocations/{id}")
    page.get_by_role("button", name="Rerun", exact=True).click()
    page.get_by_role("dialog").get_by_text("had a deadline").wait_for()
    page.screenshot(path=PICTURES / "recovery-rerun-warning.png")
    assert len((tmp_path / "charges").read_text().split()) == 1
    page.locator("dialog button.danger").click()
    wait_until_listed(running, "result=succeeded", 2)
    page = visitor.open("invocations?view=finished")
    page.get_by_role("button", name="Bulk action").click()
    page.get_by_role("dialog").get_by_role("combobox").select_option("restart-as-new")
    page.get_by_text("2 will be rerun.").wait_for()
    page.screenshot(path=PICTURES / "recovery-bulk-rerun-warning.png")
    assert "had a deadline" in page.get_by_role("list", name="Forecast").inner_text()


def test_starting_a_group_over_says_what_it_repeats(
    visitor: Visitor, running: RunningProgram, tmp_path: Path
) -> None:
    running.shop.send("Billing/invoice/send")
    wait_until_listed(running, "result=failed", 1)
    (tmp_path / "repaired").touch()
    page = visitor.open("")
    page.get_by_role("button", name="Start over").click()
    page.get_by_text("run again with new idempotency keys").wait_for()
    confirm(page, "1 will start over.")
    wait_until_listed(running, "result=succeeded", 1)
    assert count_effects(tmp_path) == (2, 1)


@pytest.mark.parametrize("target", ["Billing/invoice", "Order/17/run"])
@pytest.mark.parametrize(("action", "charges"), [("Continue from failure", 1), ("Start over", 2)])
def test_failed_invocation_offers_both_recoveries(
    visitor: Visitor,
    running: RunningProgram,
    tmp_path: Path,
    target: str,
    action: str,
    charges: int,
) -> None:
    id = running.shop.send(f"{target}/send")
    wait_until_listed(running, "result=failed", 1)
    (tmp_path / "repaired").touch()
    page = visitor.open(f"invocations/{id}")
    buttons = page.locator(".subject .actions > button")
    buttons.first.wait_for()
    assert buttons.all_inner_texts() == ["Continue from failure", "Start over", "Purge"]
    buttons.get_by_text(action).click()
    page.get_by_role("dialog").locator(".dialog-buttons button").last.click()
    page.locator(".outcome.good").wait_for()
    (rerun,) = wait_until_listed(running, "result=succeeded", 1)
    assert count_effects(tmp_path) == (charges, 1)
    assert (rerun == id) == (charges == 1 or target.startswith("Order"))
    if rerun != id:
        page.locator(".outcome").get_by_role("link").click()
    page.get_by_role("heading", level=1, name="Succeeded after").wait_for()
    assert page.get_by_role("button", name="Continue from failure").count() == 0


def test_preview_explains_a_skip(visitor: Visitor, running: RunningProgram) -> None:
    id = running.shop.send("Billing/invoice_or_refund/send")
    wait_until_listed(running, "result=failed", 1)
    page = visitor.open(f"invocations/{id}")
    page.get_by_role("button", name="Continue from failure").click()
    page.get_by_text("1 will be skipped: it did more work after the failure").wait_for()
    page.screenshot(path=PICTURES / "recovery-skip.png")
    assert page.locator("dialog button[type=submit]").is_disabled()


def test_preview_of_a_failed_call_links_to_its_caller(
    visitor: Visitor, running: RunningProgram, tmp_path: Path
) -> None:
    caller = running.shop.send("Billing/renew/send")
    (callee,) = {*wait_until_listed(running, "result=failed", 2)} - {caller}
    (tmp_path / "repaired").touch()
    page = visitor.open(f"invocations/{callee}")
    page.get_by_role("button", name="Continue from failure").click()
    link = page.get_by_role("list", name="Forecast").get_by_role("link")
    link.wait_for()
    page.screenshot(path=PICTURES / "recovery-caller.png")
    link.click()
    page.get_by_role("dialog").wait_for(state="detached")
    assert page.url.endswith(caller)
    page.get_by_role("button", name="Continue from failure").click()
    confirm(page, "1 will continue, along with 1 failed call.")
    wait_until_listed(running, "result=succeeded", 2)
    assert count_effects(tmp_path) == (1, 1)


def test_including_a_skipped_invocation_still_continues(
    visitor: Visitor, running: RunningProgram, tmp_path: Path
) -> None:
    running.shop.call("Billing/renew_if_possible")
    (tmp_path / "repaired").touch()
    page = visitor.open("invocations?view=finished")
    page.get_by_role("button", name="Bulk action").click()
    page.get_by_text("0 will continue.").wait_for()
    assert page.locator("dialog button[type=submit]").is_disabled()
    page.get_by_role("button", name="Include anyway").click()
    confirm(page, "1 will continue.")
    wait_until_listed(running, "result=succeeded", 2)
    assert count_effects(tmp_path) == (1, 1)


def test_kill_spares_what_arrived_after_the_preview(
    visitor: Visitor, running: RunningProgram
) -> None:
    for _ in range(2):
        running.shop.send("Billing/remind/send")
    page = visitor.open("invocations?service=Billing")
    page.get_by_role("button", name="Bulk action").click()
    page.get_by_role("dialog").get_by_role("combobox").select_option("kill")
    page.get_by_label("Type 2 to confirm").fill("2")
    late = running.shop.send("Billing/remind/send")
    page.get_by_role("button", name="Kill 2").click()
    page.get_by_role("heading", name="Kill: 2 invocations done").wait_for()
    assert late not in wait_until_listed(running, "result=killed", 2)


def test_purge_spares_what_completed_after_the_preview(
    visitor: Visitor, running: RunningProgram
) -> None:
    late = running.shop.send("Billing/remind/send")
    running.shop.send("Billing/invoice/send")
    wait_until_listed(running, "status=completed", 1)
    page = visitor.open("invocations?view=finished")
    page.get_by_role("button", name="Bulk action").click()
    page.get_by_role("dialog").get_by_role("combobox").select_option("purge")
    page.get_by_label("Type 1 to confirm").fill("1")
    running.admin("PATCH", f"invocations/{late}/kill")
    wait_until_listed(running, "status=completed", 2)
    page.get_by_role("button", name="Purge 1").click()
    page.get_by_role("heading", name="Purge: 1 invocation done").wait_for()
    assert wait_until_listed(running, "status=completed", 1) == [late]
