"""The web UI edits state, answers waits and calls handlers without losing or misreading a value."""

import json
import shlex
from collections.abc import Iterator
from typing import Any

import pytest
from tests.support.command_line import run_perdure
from tests.support.polling import wait_for
from tests.system.ui.conftest import PICTURES, Visitor
from tests.system.ui.running_shop import RunningNode

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def running(chromium: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    running = RunningNode(tmp_path_factory.mktemp("values"), "up", settings={})
    running.deploy("tills.py")
    yield running
    running.stop()


def stored(running: RunningNode, key: str) -> dict[str, str]:
    entries = running.admin("GET", f"perdure/state/Till/{key}")["entries"]
    return {each["name"]: each["value"] for each in entries}


def store(running: RunningNode, key: str, **state: str) -> None:
    running.admin("POST", "services/Till/state", {"object_key": key, "new_state": state})


def click(page: Any, *names: str) -> None:
    for name in names:
        page.get_by_role("button", name=name, exact=True).click()


def edit(page: Any, name: str, text: str) -> None:
    click(page, f"Edit {name}")
    page.get_by_role("textbox", name="Value").fill(text)
    click(page, "Review changes", "Save")


def expect_refusal(visitor: Visitor, page: Any, text: str) -> None:
    page.get_by_text(text).wait_for()
    visitor.faults[:] = [each for each in visitor.faults if "status of 40" not in each]


def press_enter_in_vain(visitor: Visitor, page: Any) -> None:
    page.locator("[type=submit][aria-disabled=false]").wait_for()
    with page.expect_response(lambda response: response.request.method == "PATCH") as sent:
        page.keyboard.press("Enter")
    assert sent.value.status in (404, 409)
    page.locator("[type=submit][aria-disabled=false]").wait_for()
    expect_refusal(visitor, page, "Back")


def await_status(running: RunningNode, id: str, *statuses: str) -> Any:
    return wait_for(
        lambda: running.admin("GET", f"perdure/invocations/{id}"),
        lambda found: found["status"] in statuses,
    )


def result_of(running: RunningNode, id: str) -> Any:
    return json.loads(running.shop._request("GET", f"restate/invocation/{id}/attach", None, {}))


def test_edit_during_a_call_is_reported_and_kept(visitor: Visitor, running: RunningNode) -> None:
    store(running, "busy", total="1")
    id = running.shop.send("Till/busy/add_later/send")
    await_status(running, id, "running", "suspended")
    page = visitor.open("objects/Till/busy")
    edit(page, "total", "50")
    expect_refusal(visitor, page, f"is locked by {id}")
    running.admin("POST", f"perdure/signals/{id}/amount/resolve", 2)
    await_status(running, id, "completed")
    click(page, "Save")
    expect_refusal(visitor, page, "has another value by now")
    assert page.locator(".comparison pre").all_inner_texts() == ["3", "50"]
    page.screenshot(path=PICTURES / "values-conflict.png")
    press_enter_in_vain(visitor, page)
    page.get_by_label("Replace the current value of total").check()
    click(page, "Save")
    page.get_by_text("Saved", exact=True).wait_for()
    assert stored(running, "busy") == {"total": "50"}


def test_undo_keeps_what_a_call_has_changed(visitor: Visitor, running: RunningNode) -> None:
    store(running, "undo", total="1", note='"old"')
    page = visitor.open("objects/Till/undo")
    edit(page, "note", '"new"')
    page.get_by_text("Saved", exact=True).wait_for()
    running.shop.call("Till/undo/add", 776)
    page.locator(".json-number", has_text="777").wait_for()
    click(page, "Undo")
    page.locator(".values", has_text="old").wait_for()
    assert stored(running, "undo") == {"total": "777", "note": '"old"'}

    edit(page, "total", "5")
    page.get_by_text("Saved", exact=True).wait_for()
    running.shop.call("Till/undo/add", 1)
    click(page, "Undo")
    expect_refusal(visitor, page, "has another value by now")
    assert stored(running, "undo")["total"] == "6"


def test_new_value_replaces_another_only_on_request(visitor: Visitor, running: RunningNode) -> None:
    store(running, "twice", total="1")
    page = visitor.open("objects/Till/twice", 390)
    click(page, "Add value")
    page.get_by_role("textbox", name="Name").fill("total")
    page.get_by_role("textbox", name="Value").fill("2")
    click(page, "Review changes", "Save")
    expect_refusal(visitor, page, "'total' already exists")
    page.get_by_label("Replace the current value of total").wait_for()
    press_enter_in_vain(visitor, page)
    assert stored(running, "twice") == {"total": "1"}
    page.screenshot(path=PICTURES / "values-duplicate.png")
    page.get_by_label("Replace the current value of total").check()
    click(page, "Save", "Edit total", "Remove this value", "Remove total")
    page.get_by_text("No state.").wait_for()
    click(page, "Undo")
    wait_for(lambda: stored(running, "twice"), {"total": "2"}.__eq__)


def test_misspelled_field_is_saved_only_on_request(visitor: Visitor, running: RunningNode) -> None:
    store(running, "typo", note='"a"')
    page = visitor.open("objects/Till/typo")
    click(page, "Add value")
    page.get_by_role("textbox", name="Name").fill("totl")
    page.get_by_role("textbox", name="Value").fill("2")
    click(page, "Review changes", "Save")
    expect_refusal(visitor, page, "did you mean 'total'?")
    press_enter_in_vain(visitor, page)
    assert stored(running, "typo") == {"note": '"a"'}
    page.get_by_label("Save totl anyway").check()
    click(page, "Save")
    page.get_by_text("Saved", exact=True).wait_for()
    for name in ("total", "totl"):  # a declared field, and a raw key that is in use
        running.admin("PATCH", "perdure/state/Till/typo?if_matching=true", {"values": {name: "3"}})


def test_mistyped_state_is_refused(visitor: Visitor, running: RunningNode) -> None:
    store(running, "typed", total="1")
    page = visitor.open("objects/Till/typed")
    edit(page, "total", '"5"')
    expect_refusal(visitor, page, "should be a valid integer")
    words = ("state", "edit", "Till", "typed", "--yes", "--set", 'total="5"')
    refused = run_perdure(*words, environment={"PERDURE_ADMIN_URL": running.url}, code=1)
    assert "should be a valid integer" in refused.stderr
    assert stored(running, "typed") == {"total": "1"}


def test_value_that_blocks_its_object_is_repaired(visitor: Visitor, running: RunningNode) -> None:
    store(running, "blocked", total='"5"')
    ids = [running.shop.send("Till/blocked/add/send", 1) for _ in range(2)]
    await_status(running, ids[0], "backing-off", "paused")
    page = visitor.open("objects/Till/blocked")
    edit(page, "total", "5")
    page.get_by_text("Saved", exact=True).wait_for()
    page.screenshot(path=PICTURES / "values-repaired.png")
    click(page, "Stop and rerun from here")
    click(page.get_by_role("dialog"), "Stop and rerun from here")
    assert [result_of(running, id) for id in ids] == [6, 7]


def test_command_line_repairs_a_blocked_object(running: RunningNode) -> None:
    store(running, "stuck", total='"5"')
    id = running.shop.send("Till/stuck/add/send", 1)
    await_status(running, id, "backing-off", "paused")
    environment = {"PERDURE_ADMIN_URL": running.url}
    words = ("state", "edit", "Till", "stuck", "--yes", "--set", "total=5")
    done = run_perdure(*words, environment=environment)
    advice = (done.stdout + done.stderr).splitlines()[-1].split()
    run_perdure(*advice[1:], "--yes", environment=environment)
    assert result_of(running, id) == 6


def test_mistyped_answer_leaves_the_promise_pending(visitor: Visitor, running: RunningNode) -> None:
    id = running.shop.send("Approval/a/run/send")
    page = visitor.open(f"invocations/{id}")
    click(page, "Complete manually", "Resolve")
    for text, problem in (('"yes"', "should be a valid boolean"), ("True", "must be lowercase")):
        page.get_by_role("textbox", name="Value").fill(text)
        click(page, "Resolve")
        expect_refusal(visitor, page, problem)
    page.get_by_role("textbox", name="Value").fill("true")
    click(page, "Resolve")
    assert result_of(running, id) is True


def test_answered_awakeable_is_an_error(visitor: Visitor, running: RunningNode) -> None:
    id = running.shop.send("Desk/ask_twice/send")
    page = visitor.open(f"invocations/{id}", 390)
    click(page, "Complete manually")
    (awaited,) = running.admin("GET", f"perdure/invocations/{id}")["reason"]["waits_for"]
    page.get_by_role("dialog").get_by_role("textbox").fill("too late")
    page.get_by_label("Answer with an error").check()
    running.shop.call(f"restate/awakeables/{awaited['id']}/resolve", True)
    page.locator(".awaited", has_text="Signal again").wait_for()
    click(page, "Reject")
    expect_refusal(visitor, page, "already completed")
    page.screenshot(path=PICTURES / "values-awakeable.png")


def test_signal_is_answered_from_the_invocation(visitor: Visitor, running: RunningNode) -> None:
    id = running.shop.send("Desk/ask_twice/send")
    page = visitor.open(f"invocations/{id}")
    for what, text in (("Awakeable", "true"), ("Signal again", "false")):
        click(page.locator(".awaited li", has_text=what), "Complete manually")
        page.get_by_role("dialog").get_by_role("textbox").fill(text)
        click(page, "Resolve")
    assert result_of(running, id) == [True, False]


def test_rerun_of_a_scoped_call_keeps_its_scope(visitor: Visitor, running: RunningNode) -> None:
    id = running.shop.send("restate/scope/fair/send/Till/scoped/add?limit-key=east", 41)
    page = visitor.open(f"invocations/{id}")
    page.get_by_role("link", name="Edit and rerun").click()
    page.wait_for_function("() => document.querySelector('textarea')?.value === '41'")
    click(page, "Call and wait")
    page.get_by_role("link", name="View invocation").wait_for()
    assert stored(running, "scoped?scope=fair") == {"total": "82"}
    assert stored(running, "scoped") == {}
    assert page.get_by_label("Limit key").input_value() == "east"
    page.screenshot(path=PICTURES / "values-scope.png", full_page=True)


@pytest.mark.parametrize(
    ("handler", "response"), [("book", "2 guests"), ("greet", "hello world"), ("tally", "200")]
)
def test_example_can_be_sent_as_it_is(visitor: Visitor, handler: str, response: str) -> None:
    page = visitor.open(f"services/Desk/{handler}")
    click(page, "Call and wait")
    assert response in page.locator(".answer").inner_text()


def test_misspelled_argument_is_refused(visitor: Visitor) -> None:
    page = visitor.open("services/Desk/book")
    body = {"stays": [], "at": "2026-01-31T12:00:00Z", "guest": 3}
    page.locator("textarea[name=input]").fill(json.dumps(body))
    for button in ("Send", "Call and wait"):
        with page.expect_response("**/perdure/call/**") as answered:
            click(page, button)
        assert answered.value.status == 400
        expect_refusal(visitor, page, "did you mean 'guests'")


def test_copied_command_has_the_delay(visitor: Visitor, running: RunningNode) -> None:
    page = visitor.open("services/Till/add?key=later", 390)
    page.evaluate(
        "() => { navigator.clipboard.writeText = async (text) => { self.copied = text } }"
    )
    page.get_by_text("Options").click()
    page.get_by_label("Delay").fill("10m")
    page.get_by_role("button", name="as curl").click()
    url = shlex.split(page.evaluate("copied"))[1]
    assert url.endswith("/Till/later/add/send?delay=10m")
    page.get_by_label("Scope").fill("fair")
    page.screenshot(path=PICTURES / "values-options.png", full_page=True)
    click(page, "Schedule")
    id = page.get_by_role("link", name="View invocation").get_attribute("href").split("/")[-1]
    assert await_status(running, id, "scheduled")["scope"] == "fair"


def test_object_without_state_opens_by_its_key(visitor: Visitor) -> None:
    page = visitor.open("objects/Till")
    page.get_by_label("Filter by prefix").fill("new/one")
    page.get_by_role("link", name="Open new/one").click()
    page.get_by_role("heading", level=1).filter(has_text="new/one").wait_for()
    page.get_by_role("button", name="Add value").wait_for()
