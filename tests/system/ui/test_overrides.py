"""The web UI offers an override only after a refusal that it can lift."""

from pathlib import Path

import pytest
from tests.system.ui.running_program import RunningProgram

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def running(chromium, tmp_path_factory):
    program = Path(__file__).with_name("refusals.py")
    running = RunningProgram(program, tmp_path_factory.mktemp("refusals"), "")
    yield running
    running.stop()


def _open_failed_sale(visitor, running, *, can_refund):
    page = visitor.open(f"invocations/{running.shop.send('Till/sell/send', can_refund)}")
    page.get_by_role("button", name="Purge").wait_for()
    return page


def _start_over(page):
    page.get_by_role("button", name="Start over").click()
    page.get_by_role("dialog").get_by_role("button", name="Start over").click()


def _expect_one_refusal(visitor):
    (fault,) = visitor.faults
    assert "422" in fault
    visitor.faults.clear()


def test_refused_rerun_can_be_forced(visitor, running):
    page = _open_failed_sale(visitor, running, can_refund=False)
    override = page.get_by_role("button", name="Rerun anyway")
    assert override.count() == 0
    page.get_by_role("button", name="Start over").click()
    override.click()
    assert "hasn't been undone" in page.get_by_role("dialog").inner_text()
    page.get_by_role("button", name="Force rerun").click()
    page.get_by_role("link", name="Started over").wait_for()
    assert override.count() == 0
    _expect_one_refusal(visitor)
    page.reload()
    page.get_by_text("Rerun as", exact=True).wait_for()


def test_second_rerun_asks_and_links_to_the_first(visitor, running):
    page = _open_failed_sale(visitor, running, can_refund=True)
    original = f"perdure/invocations/{page.url.rpartition('/')[2]}"
    rerun, dialog = page.get_by_role("button", name="Start over"), page.get_by_role("dialog")
    _start_over(page)
    page.get_by_role("link", name="Started over").wait_for()
    first = running.admin("GET", original)["rerun_as"]
    page.get_by_role("button", name="charge").click()
    for button in (rerun, page.get_by_role("button", name="Rerun from here")):
        button.click()
        assert f"already rerun as {first}" in dialog.inner_text()
        dialog.get_by_role("button", name="Back").click()
    assert running.admin("GET", original)["rerun_as"] == first
    rerun.click()
    with page.expect_response(lambda response: response.request.method == "PATCH"):
        dialog.get_by_role("button", name="Start over").click()
    second = running.admin("GET", original)["rerun_as"]
    assert second != first
    rerun.click()
    dialog.get_by_role("link", name=second).click()
    dialog.wait_for(state="detached")
    assert page.url.endswith(second)


def test_rerun_into_a_compensated_block_cannot_be_forced(visitor, running):
    page = _open_failed_sale(visitor, running, can_refund=True)
    page.get_by_role("button", name="ship").click()
    page.get_by_role("button", name="Rerun from here").click()
    page.locator(".outcome.bad").wait_for()
    assert page.get_by_role("button", name="Rerun anyway").count() == 0
    _expect_one_refusal(visitor)


def test_moved_arguments_can_be_accepted(visitor, running):
    invocation = running.shop.send("Till/charge_all/send")
    page = visitor.open(f"invocations/{invocation}")
    override = page.get_by_role("button", name="Accept arguments")
    override.click()
    assert "its arguments have moved" in page.get_by_role("dialog").inner_text()
    page.get_by_role("button", name="Accept and resume").click()
    page.get_by_role("button", name="Purge").wait_for()
    assert running.admin("GET", f"perdure/invocations/{invocation}")["result"]["kind"] == "success"
    assert override.count() == 0
