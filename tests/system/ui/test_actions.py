"""Actions on invocations ask before they repeat work, and report what came of them."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.support.polling import wait_for
from tests.system.ui.conftest import PICTURES, Visitor
from tests.system.ui.running_program import RunningProgram

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("outage")


@pytest.fixture(scope="module")
def running(chromium: str, folder: Path) -> Iterator[RunningProgram]:
    running = RunningProgram(Path(__file__).with_name("outage.py"), folder, "")
    yield running
    running.stop()


def finish(running: RunningProgram, target: str) -> str:
    id = running.shop.send(f"{target}/send")
    wait_for(lambda: running.admin("GET", f"perdure/invocations/{id}")["status"] == "completed")
    return id


def photograph(page: Any, name: str) -> None:
    for width in (390, 1280):
        page.set_viewport_size({"width": width, "height": 900})
        page.screenshot(path=PICTURES / f"actions-{name}-{width}.png")
        assert page.evaluate("document.documentElement.scrollWidth") <= width


def centre(element: Any) -> tuple[float, float]:
    box = element.bounding_box()
    return box["x"] + box["width"] / 2, box["y"] + box["height"] / 2


def test_job_reports_orders_that_fail_again(visitor: Visitor, running: RunningProgram) -> None:
    ids = [finish(running, f"Order/{number}/run") for number in range(4)]
    page = visitor.open("invocations?view=failed&service=Order")
    page.get_by_role("button", name="Bulk action").click()
    page.get_by_role("button", name="Continue 4").click()
    page.get_by_role("heading", name="Continue from failure: 4 failed again").wait_for()
    links = page.get_by_role("table", name="Outcomes").locator("a.target").all()
    assert {link.get_attribute("href").rpartition("/")[2] for link in links} == {*ids}
    photograph(page, "job")


def test_single_invocation_reports_that_it_failed_again(
    visitor: Visitor, running: RunningProgram
) -> None:
    id = finish(running, "Billing/invoice")
    page = visitor.open(f"invocations/{id}")
    page.get_by_role("button", name="Continue from failure").click()
    page.get_by_role("button", name="Continue", exact=True).click()
    page.locator(".outcome.bad").get_by_text("Continued, but failed again").wait_for()
    page.get_by_role("button", name="Start over").click()
    page.get_by_role("dialog").get_by_role("button", name="Start over").click()
    page.get_by_role("link", name="Started over, but failed").click()
    assert not page.url.endswith(id)


def test_rerun_names_what_it_repeats(
    visitor: Visitor, running: RunningProgram, folder: Path
) -> None:
    (folder / "repaired").touch()
    id = finish(running, "Billing/invoice")
    (folder / "repaired").unlink()
    charges = (folder / "charges").read_text()
    page = visitor.open(f"invocations/{id}")
    page.get_by_role("button", name="Rerun", exact=True).click()
    page.get_by_text("This runs Billing/invoice again, and repeats charge, send_receipt").wait_for()
    photograph(page, "rerun")
    assert page.locator("dialog button.main").count() == 0
    page.keyboard.press("Enter")  # The focus starts on "Back".
    page.get_by_role("dialog").wait_for(state="detached")
    assert (folder / "charges").read_text() == charges


def test_new_button_does_not_take_an_old_ones_place(
    visitor: Visitor, running: RunningProgram
) -> None:
    id = running.shop.send("Billing/remind/send")
    page = visitor.open(f"invocations/{id}")
    page.get_by_role("button", name="Stop and rerun").wait_for()
    places = [centre(each) for each in page.locator(".subject .actions > button").all()]
    running.admin("PATCH", f"invocations/{id}/kill")
    rerun = page.get_by_role("button", name="Rerun", exact=True)
    assert rerun.bounding_box()["x"] > max(x for x, _ in places)
    photograph(page, "places")


def test_double_click_does_not_answer_the_question_that_it_opens(
    visitor: Visitor, running: RunningProgram
) -> None:
    id = running.shop.send("Billing/remind/send")
    page = visitor.open(f"invocations/{id}")
    page.get_by_role("button", name="Kill").click()
    confirmation = page.get_by_role("button", name="Kill invocation")
    for place in ((5, 5), centre(confirmation)):
        page.mouse.move(*place)
        page.mouse.down(click_count=2)
        page.mouse.up(click_count=2)
    assert not [url for url in page.evaluate("asked") if "/kill" in url]
    confirmation.click()
    page.locator(".outcome.good").wait_for()


def test_double_click_on_send_calls_once(visitor: Visitor, running: RunningProgram) -> None:
    page = visitor.open("services/Billing/remind")
    page.get_by_role("button", name="Send", exact=True).click()
    page.get_by_role("link", name="View invocation").wait_for()
    page.mouse.down(click_count=2)
    page.mouse.up(click_count=2)
    assert len([url for url in page.evaluate("asked") if "/perdure/call/" in url]) == 1


def test_bulk_action_shows_its_filter_and_needs_a_valid_one(
    visitor: Visitor, running: RunningProgram
) -> None:
    running.shop.send("Billing/remind/send")
    page = visitor.open("invocations?view=flight&service=Billing")
    bulk = page.get_by_role("button", name="Bulk action")
    bulk.click()
    selection = page.get_by_role("dialog").locator(".selection").inner_text()
    assert "service:Billing" in selection and "status:pending" in selection
    page.keyboard.press("Escape")
    page.get_by_role("combobox", name="Filter").fill("label:acme")
    page.keyboard.press("Enter")
    page.get_by_text("Invalid filter").wait_for()
    page.get_by_role("table", name="In flight").wait_for()
    assert bulk.count() == 0


def test_risky_bulk_action_is_never_green_or_the_default(
    visitor: Visitor, running: RunningProgram
) -> None:
    finish(running, "Billing/invoice_today")
    page = visitor.open("invocations?view=finished&handler=invoice_today")
    page.get_by_role("button", name="Bulk action").click()
    choice, submit = page.locator("dialog select"), page.locator("dialog button[type=submit]")
    assert (choice.input_value(), submit.is_disabled()) == ("", True)
    for verb in ("retry", "cancel", "kill", "purge", "restart-as-new"):
        choice.select_option(verb)
        page.locator("dialog .preview").wait_for()
        assert submit.get_attribute("class") == "danger solid"
    photograph(page, "bulk")


def test_bulk_resume_warns_about_old_keys(visitor: Visitor, running: RunningProgram) -> None:
    running.shop.send("Billing/remind/send")
    page = visitor.open("invocations?service=Billing")
    page.get_by_role("button", name="Bulk action").click()
    page.locator("dialog select").select_option("resume")
    page.get_by_label("Repeat steps whose idempotency keys").check()
    page.get_by_role("alert").get_by_text("the effect could happen twice").wait_for()


def test_only_escape_and_cancel_discard_input(visitor: Visitor) -> None:
    page = visitor.open("deployments")
    page.get_by_role("button", name="Register").first.click()
    field = page.get_by_label("Endpoint URL")
    page.mouse.move(*centre(field))
    page.mouse.down()
    page.mouse.move(5, 5)
    page.mouse.up()
    field.fill("typed")
    page.mouse.click(5, 5)
    assert page.locator("dialog[open]").count() == 1
    assert field.input_value() == "typed"
    page.keyboard.press("Escape")
    page.get_by_role("dialog").wait_for(state="detached")


def test_silent_network_ends_in_an_error_after_the_dialog_has_closed(
    visitor: Visitor, running: RunningProgram
) -> None:
    id = running.shop.send("Billing/remind/send")
    page = visitor.open(f"invocations/{id}")
    page.get_by_role("button", name="Kill").click()
    visitor.allows_failed_requests = True
    page.clock.install()
    page.route("**/kill?*", lambda route: None)
    page.route("**/health", lambda route: route.abort())
    with page.expect_request("**/kill?*"):
        page.get_by_role("button", name="Kill invocation").click()
    page.keyboard.press("Escape")
    page.get_by_role("dialog").wait_for(state="detached")
    page.clock.run_for(5000)
    page.get_by_role("alert").get_by_text("the outcome is unknown").wait_for()
