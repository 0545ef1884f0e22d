"""What people do with the web UI, from the question to the answer."""

import json
import re

import pytest
from tests.system.ui.conftest import Visitor
from tests.system.ui.orders import BAD_CARD, GOOD_CARD
from tests.system.ui.running_shop import RunningShop

from perdure.cli.development.debugging.subject import read_subject

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("order", "width"), [(9001, 1280), (9002, 390)])
def test_stranger_finds_why_an_order_is_stuck_and_resumes_it(
    order: int, width: int, visitor: Visitor, running: RunningShop
) -> None:
    running.shop.call("Payments/repair", False)
    running.shop.order(order, BAD_CARD)
    page = visitor.open("", width)
    page.get_by_role("combobox", name="Search").fill(str(order))
    page.get_by_role("option", name=f"Checkout/{order}/run").click()
    chain = page.get_by_role("region", name="Waiting for", exact=True)
    page.get_by_role("heading", level=1).filter(has_text="connection refused").wait_for()

    def repair_first(route):
        # Any earlier, a scheduled retry could complete the payment before the click.
        running.shop.call("Payments/repair", True)
        route.continue_()

    page.route(re.compile("/resume"), repair_first)
    chain.get_by_role("button", name="Retry now").click()
    page.get_by_role("heading", level=1).filter(has_text="Succeeded after").wait_for()


def test_deadlock_is_named_and_ended(visitor: Visitor, running: RunningShop) -> None:
    sent = [
        running.shop.send("Wallet/olga/transfer/send", {"to": "paul", "cents": 1}),
        running.shop.send("Wallet/paul/transfer/send", {"to": "olga", "cents": 1}),
    ]
    pages = [visitor.open(f"invocations/{invocation}") for invocation in sent]
    for page in pages:
        heading = page.get_by_role("heading", level=1).filter(has_text="waiting for each other")
        heading.wait_for()
        assert "Wallet/olga" in heading.inner_text() and "Wallet/paul" in heading.inner_text()
    page = pages[0]
    page.locator(".deadlock").get_by_role("button", name="Cancel").first.click()
    page.get_by_role("button", name="Cancel invocation").click()
    page.get_by_role("heading", level=1).filter(has_text="Succeeded after").wait_for()


def test_cancelled_invocation_shows_why(visitor: Visitor, running: RunningShop) -> None:
    mail = {"customer": "nobody@bounced.example", "order": "cancelled"}
    page = visitor.open(f"invocations/{running.shop.send('Mails/confirm/send', mail)}")
    heading = page.get_by_role("heading", level=1)
    heading.filter(has_text="Paused").wait_for()
    page.get_by_role("button", name="Cancel").first.click()
    page.get_by_role("button", name="Cancel invocation").click()
    heading.filter(has_text="Cancelled on request, after").wait_for()


def test_many_invocations_are_resumed_by_one_job(visitor: Visitor, running: RunningShop) -> None:
    count = 120
    for number in range(count):
        mail = {"customer": f"{number}@bounced.example", "order": f"many {number}"}
        running.shop.send("Mails/confirm/send", mail)
    page = visitor.open("invocations?view=paused&service=Mails")
    page.get_by_role("button", name="Bulk action").click()
    dialog = page.get_by_role("dialog")
    label = dialog.get_by_text(re.compile(r"Type \d+ to confirm"))
    label.wait_for()
    typed = re.sub(r"\D", "", label.inner_text())
    label.get_by_role("textbox").fill(typed)
    dialog.get_by_role("button", name=f"Resume {typed}").click()
    page.get_by_role("table", name="Outcomes").wait_for()


def test_bulk_retry_explains_its_skips(visitor: Visitor) -> None:
    page = visitor.open("invocations?service=Stock&result=succeeded")
    page.get_by_role("button", name="Bulk action").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_role("combobox").select_option("retry")
    dialog.get_by_text("will be skipped: it has succeeded").first.wait_for()
    if (label := dialog.get_by_text(re.compile(r"Type \d+ to confirm"))).count():
        label.get_by_role("textbox").fill(re.sub(r"\D", "", label.inner_text()))
    assert dialog.get_by_role("button", name="Start over").is_disabled()


def test_one_tap_resumes_a_single_invocation(visitor: Visitor, running: RunningShop) -> None:
    # Failures are grouped by line, and no other invocation fails on this one.
    sent = running.shop.send("Mails/confirm/send", {"customer": "lea@full.example", "order": ""})
    page = visitor.open("", width=390)
    row = page.get_by_role("row").filter(has_text="lea@full.example")
    with page.expect_response(re.compile(f"/invocations/{sent}/resume")) as response:
        row.get_by_role("button", name="Resume").click()
    assert response.value.ok


def test_bad_deploy_is_seen_and_taken_back(visitor: Visitor, running: RunningShop) -> None:
    before = running.admin("GET", "services/Mails")["deployment_id"]
    for _ in range(100):  # Other tests make this handler fail, which would excuse the new version.
        running.server.call("Mails/confirm", {"customer": "a@example.com", "order": "1"})
    page = visitor.open("")
    assert running.deploy("new_mails.py") != before
    for number in range(8):
        mail = {"customer": f"{number}@example.com", "order": f"new {number}"}
        running.shop.send("Mails/confirm/send", mail)
    new_version = page.get_by_role("region", name="New version").filter(has_text="failing: Mails")
    new_version.get_by_role("button", name="Roll back").click()
    page.get_by_role("dialog").get_by_role("button", name="Roll back").click()
    new_version.wait_for(state="detached")
    assert running.admin("GET", "services/Mails")["deployment_id"] == before


def test_state_is_edited_after_a_comparison(visitor: Visitor, running: RunningShop) -> None:
    running.admin(
        "POST", "services/Wallet/state", {"object_key": "rosa", "new_state": {"cents": "700"}}
    )
    page = visitor.open("objects/Wallet/rosa")
    page.get_by_role("button", name="Edit cents").click()
    page.get_by_role("textbox", name="Value").fill("900")
    page.get_by_role("button", name="Review changes").click()
    page.get_by_role("button", name="Save").click()
    page.get_by_text("Saved", exact=True).wait_for()
    found = running.admin("GET", "perdure/state/Wallet/rosa")["entries"]
    assert [(entry["name"], entry["value"]) for entry in found] == [("cents", "900")]
    page.get_by_role("button", name="Undo").click()
    page.locator(".json-number", has_text="700").wait_for()


def test_object_of_a_scope_has_a_state_of_its_own(visitor: Visitor, running: RunningShop) -> None:
    state = {"object_key": "sara", "new_state": {"cents": "100"}}
    running.admin("POST", "services/Wallet/state", state)
    received = running.shop.send("restate/scope/fair/send/Wallet/sara/receive", 5)
    page = visitor.open(f"invocations/{received}")
    page.get_by_role("link", name="sara", exact=True).first.click()
    page.get_by_text("in scope").get_by_role("link", name="fair").click()
    page.get_by_role("table", name="Keys").get_by_role("link", name="sara").click()
    page.locator(".json-number", has_text="5005").wait_for()
    page.get_by_role("button", name="Edit cents").click()
    page.get_by_role("textbox", name="Value").fill("7")
    page.get_by_role("button", name="Review changes").click()
    page.get_by_role("button", name="Save").click()
    page.get_by_text("Saved", exact=True).wait_for()
    for scope, value in (("", "100"), ("?scope=fair", "7")):
        found = running.admin("GET", f"perdure/state/Wallet/sara{scope}")["entries"]
        assert [entry["value"] for entry in found] == [value]


def test_key_that_its_scope_does_not_list_opens_by_its_name(
    visitor: Visitor, running: RunningShop
) -> None:
    sent = running.shop.send("restate/scope/fair/send/Stock/lamp/available")
    page = visitor.open("objects/Stock?scope=fair")
    page.get_by_label("Filter by prefix").fill("lamp")
    page.get_by_role("link", name="Open lamp").click()
    page.locator(f"a[href*={sent}]").first.wait_for()


def test_search_opens_the_hit_of_what_was_typed_last(
    visitor: Visitor, running: RunningShop
) -> None:
    page = visitor.open("")
    page.get_by_role("combobox", name="Search").fill("Wallet")
    page.get_by_role("option", name="Wallet").first.wait_for()
    page.keyboard.press("Control+A")
    page.keyboard.type("Payments")
    page.keyboard.press("Enter")
    page.get_by_role("heading", level=1, name="Payments").wait_for()


def test_search_shows_a_resource_alone_in_its_list(visitor: Visitor, running: RunningShop) -> None:
    hook = {"to": "service://Reports/note", "handlers": ["Nothing/*"], "events": ["failed"]}
    running.admin("PUT", "perdure/hooks/night-shift", hook)
    page = visitor.open("")
    page.get_by_role("combobox", name="Search").fill("shift")
    page.get_by_role("option", name="night-shift hook").click()
    rows = page.get_by_role("table", name="Hooks").get_by_role("row")
    rows.filter(has_text="night-shift").wait_for()
    assert rows.count() == 2  # with the head
    page.get_by_label("Name, handler, URL").fill("")
    rows.filter(has_text="returns").wait_for()
    running.admin("DELETE", "perdure/hooks/night-shift")


def test_page_that_arrives_leaves_the_field_in_which_someone_types(
    visitor: Visitor, running: RunningShop
) -> None:
    page = visitor.open("")
    page.route("**/services", lambda _: None)  # held back until it is unrouted
    with page.expect_request("**/services"):
        page.get_by_role("link", name="Services", exact=True).click()
    page.get_by_text("Loading services").wait_for()
    page.keyboard.press("/")
    page.unroute("**/services")
    page.get_by_role("heading", level=1, name="Services 9").wait_for()
    page.keyboard.type("Wal")
    assert page.get_by_role("combobox", name="Search").input_value() == "Wal"


def test_error_code_leads_to_the_manual(visitor: Visitor, running: RunningShop) -> None:
    page = visitor.open("")
    page.get_by_role("combobox", name="Search").fill("REQ0014")
    page.get_by_role("option", name="REQ0014 manual").click()
    page.get_by_role("heading", level=1).filter(has_text="REQ0014").wait_for()
    page.get_by_role("link", name="web UI").click()
    page.get_by_role("heading", level=1, name="The web UI").wait_for()


def test_manual_is_searched(visitor: Visitor, running: RunningShop) -> None:
    page = visitor.open("docs")
    search = page.get_by_label("Search the documentation")
    search.fill("restoring cluster")
    page.get_by_role("link", name="Restoring a cluster", exact=True).click()
    page.get_by_role("heading", name="Restoring a cluster", exact=True).wait_for()
    assert search.input_value() == ""
    page.go_back()
    page.get_by_role("link", name="Restoring a cluster", exact=True).wait_for()
    assert search.input_value() == "restoring cluster"


@pytest.mark.parametrize("key", ["", "..", "a/b"])
def test_object_with_any_key_is_opened(key: str, visitor: Visitor, running: RunningShop) -> None:
    state = {"object_key": key, "new_state": {"note": json.dumps(f"of <{key}>")}}
    running.admin("POST", "services/Wallet/state", state)
    page = visitor.open("objects/Wallet")
    page.get_by_role("link", name=key or "“”", exact=True).click()
    page.get_by_text(f"of <{key}>").wait_for()
    page.reload()
    page.get_by_text(f"of <{key}>").wait_for()


def test_handler_is_called_from_its_page(visitor: Visitor, running: RunningShop) -> None:
    page = visitor.open("services/Stock/available")
    page.get_by_label("Key", exact=True).fill("teapot")
    page.get_by_role("button", name="Call and wait").click()
    page.get_by_role("link", name="View invocation").click()
    page.get_by_role("heading", level=1).filter(has_text="Succeeded after").wait_for()


def test_form_of_a_handler_opens_with_its_last_input(
    visitor: Visitor, running: RunningShop
) -> None:
    page = visitor.open("services/Wallet/receive")
    field = page.locator("textarea[name=input]")
    sample = field.input_value()
    page.get_by_label("Key", exact=True).fill("tom")
    field.fill("12")
    page.get_by_role("button", name="Call and wait").click()
    page.get_by_role("link", name="View invocation").wait_for()
    page.reload()
    page.wait_for_function("() => document.querySelector('textarea')?.value === '12'")
    page.get_by_role("button", name="Use example").click()
    page.wait_for_function(
        "(text) => document.querySelector('textarea').value === text", arg=sample
    )


def test_steps_of_a_called_invocation_unfold_in_place(
    visitor: Visitor, running: RunningShop
) -> None:
    page = visitor.open(f"invocations/{running.shop.sent['order 4707']}")
    page.get_by_role("button", name="call Payments/charge").click()
    called = page.get_by_role("region", name="Steps of Payments/charge")
    called.get_by_role("button", name="authorize").click()
    called.get_by_text("connection refused").first.wait_for()
    page.reload()
    called.get_by_text("connection refused").first.wait_for()


def test_older_steps_are_loaded_on_demand(visitor: Visitor, running: RunningShop) -> None:
    page = visitor.open(f"invocations/{running.shop.sent['import']}")
    steps = page.get_by_role("region", name="Steps")
    steps.get_by_role("button", name="import_row").wait_for()
    assert steps.get_by_role("button", name="input").count() == 0
    steps.get_by_role("button", name="Show older").click()
    steps.get_by_role("button", name="input").wait_for()
    steps.get_by_role("button", name=re.compile("import_row . 120")).wait_for()


def test_timeline_is_zoomed_by_keys_and_mouse(visitor: Visitor, running: RunningShop) -> None:
    page = visitor.open(f"invocations/{running.shop.sent['order 4700']}")
    shown = page.get_by_role("slider", name="Visible time range")
    blocks = page.locator(".timeline tbody .phase-work")
    blocks.first.wait_for()
    whole = blocks.first.bounding_box()
    shown.press("+")
    page.wait_for_function("() => document.querySelector('.strip .window')")
    assert blocks.first.bounding_box() != whole
    shown.press("0")
    page.locator(".strip .window").wait_for(state="detached")
    box = shown.bounding_box()
    assert box is not None
    page.mouse.move(box["x"] + 5, box["y"] + 5)
    page.mouse.down()
    page.mouse.move(box["x"] + box["width"] / 2, box["y"] + 5)
    page.mouse.up()
    page.locator(".strip .window").wait_for()


def test_attempts_are_listed_with_their_reasons(visitor: Visitor, running: RunningShop) -> None:
    running.shop.call("Payments/repair", False)
    order = {"order": "1", "card": BAD_CARD, "cents": 1}
    failing = running.shop.send("Payments/charge/send", order)
    page = visitor.open(f"invocations/{failing}?step=attempts")
    page.get_by_text("with the same error").first.wait_for()
    running.shop.call("Payments/repair", True)


def test_completed_invocation_runs_again_from_a_step(
    visitor: Visitor, running: RunningShop
) -> None:
    page = visitor.open(f"invocations/{running.shop.sent['import']}")
    page.get_by_role("button", name="result").click()
    page.get_by_role("button", name=re.compile("import_row")).click()
    page.get_by_role("button", name="Rerun from here").click()
    page.get_by_role("dialog").get_by_role("button", name="Rerun").click()
    page.get_by_role("link", name=re.compile("open")).click()
    page.get_by_role("heading", level=1).filter(has_text="Succeeded after").wait_for()


def test_page_follows_the_rerun_of_a_workflow(visitor: Visitor, running: RunningShop) -> None:
    items = [{"name": "rerun", "count": 1, "cents": 200_000}]
    order = {"customer": "anna@example.com", "items": items, "card": GOOD_CARD, "note": ""}
    page = visitor.open(f"invocations/{running.shop.send('Checkout/9100/run/send', order)}")
    page.get_by_text("Promise approved").first.wait_for()
    running.shop.call("Checkout/9100/approve")
    page.get_by_role("heading", level=1).filter(has_text="Succeeded after").wait_for()
    charge = page.get_by_role("button", name="Payments/charge")
    charge.wait_for()
    page.get_by_role("button", name="Stock/rerun/reserve").click()
    page.get_by_role("button", name="Rerun from here").click()
    page.get_by_role("dialog").get_by_role("button", name="Rerun").click()
    page.get_by_text("a rerun", exact=True).wait_for()
    charge.wait_for(state="detached")  # the new run waits for another approval
    assert not [url for url in page.evaluate("asked") if url.endswith("invocations/lookup")]
    running.shop.call("Checkout/9100/approve")
    page = visitor.open("invocations?service=Checkout&key=9100&handler=run")
    page.get_by_text("Columns", exact=True).click()
    page.get_by_role("checkbox", name="Called by").check()
    page.get_by_role("table").get_by_text("a rerun", exact=True).wait_for()
    page.get_by_role("checkbox", name="Called by").uncheck()


def test_unfinished_invocation_is_stopped_and_rerun(visitor: Visitor, running: RunningShop) -> None:
    items = [{"name": "interrupt", "count": 1, "cents": 200_000}]
    order = {"customer": "anna@example.com", "items": items, "card": GOOD_CARD, "note": ""}
    page = visitor.open(f"invocations/{running.shop.send('Checkout/9101/run/send', order)}")
    page.get_by_text("Promise approved").first.wait_for()
    page.get_by_role("button", name="Stop and rerun", exact=True).click()
    assert "from the start" in page.get_by_role("dialog").inner_text()
    page.get_by_role("dialog").get_by_role("button", name="Stop and rerun").click()
    page.get_by_text("Rerun started", exact=True).wait_for()
    page.locator(".facts").get_by_text("Run", exact=True).wait_for()
    page.get_by_role("button", name="Stock/interrupt/reserve").click()
    page.get_by_role("button", name="Stop and rerun from here").click()
    assert "callers receive the new result" in page.get_by_role("dialog").inner_text()
    page.get_by_role("dialog").get_by_role("button", name="Stop and rerun").click()
    page.locator(".facts").get_by_text("3", exact=True).wait_for()
    running.shop.call("Checkout/9101/approve")
    page.get_by_role("heading", level=1).filter(has_text="Succeeded after").wait_for()


def test_columns_are_added_and_remembered(visitor: Visitor, running: RunningShop) -> None:
    page = visitor.open("invocations?service=Payments")
    page.get_by_text("Columns", exact=True).click()
    page.get_by_role("checkbox", name="Called by").check()
    page.reload()
    page.get_by_role("columnheader", name="Called by").wait_for()
    page.get_by_role("link", name=re.compile("Checkout")).first.wait_for()
    page.get_by_text("Columns", exact=True).click()
    page.get_by_role("checkbox", name="Called by").uncheck()
    page.get_by_role("columnheader", name="Called by").wait_for(state="detached")


def test_widths_of_columns_are_remembered(visitor: Visitor, running: RunningShop) -> None:
    page = visitor.open("invocations?service=Payments")
    head = page.locator("th.target-column")
    handle = page.get_by_role("separator", name="Width of Invocation")

    def width() -> float:
        box = head.bounding_box()
        assert box is not None
        return box["width"]

    usual = width()
    box = handle.bounding_box()
    assert box is not None
    page.mouse.move(box["x"] + 4, box["y"] + 4)
    page.mouse.down()
    page.mouse.move(box["x"] - 56, box["y"] + 4)
    page.mouse.up()
    assert width() == pytest.approx(usual - 60, abs=2)
    handle.press("ArrowRight")
    page.reload()
    handle.wait_for()
    assert width() == pytest.approx(usual - 44, abs=2)
    handle.dblclick()
    assert width() == pytest.approx(usual, abs=2)


def test_invocations_between_two_times_are_listed(visitor: Visitor, running: RunningShop) -> None:
    page = visitor.open("invocations?service=Payments")
    page.get_by_label("Created").select_option("between")
    # Once the list is there, the page asks for newer invocations. There are none.
    with page.expect_response(re.compile("created_after=20(?!20)")):
        page.get_by_label("From").fill("2020-01-01T00:00")
        page.get_by_role("link", name=re.compile("Payments")).first.wait_for()
    page.evaluate("() => new Promise((done) => requestAnimationFrame(() => setTimeout(done)))")
    assert page.locator("#new-rows").count() == 0
    page.get_by_label("To", exact=True).fill("2020-01-02T00:00")
    page.get_by_text("No matching invocations.").wait_for()
    page.get_by_text("may have expired").wait_for()
    page.get_by_role("link", name="without before:").click()
    page.get_by_role("link", name=re.compile("Payments")).first.wait_for()


def test_paused_invocation_goes_on_with_the_latest_version(
    visitor: Visitor, running: RunningShop
) -> None:
    mail = {"customer": "lea@bounced.example", "order": "1"}
    paused = running.shop.send("Mails/confirm/send", mail)
    page = visitor.open(f"invocations/{paused}")
    page.get_by_role("button", name="Resume", exact=True).wait_for()
    former = running.admin("GET", "services/Mails")["deployment_id"]
    running.deploy("new_mails.py")
    try:
        page.reload()
        page.get_by_role("button", name="Resume on the latest version").click()
        page.get_by_role("heading", level=1).filter(has_text="KeyError").wait_for()
    finally:
        running.admin("PATCH", f"perdure/services/Mails/latest?deployment={former}")


def test_handler_is_called_again_with_an_earlier_input(
    visitor: Visitor, running: RunningShop
) -> None:
    page = visitor.open(f"invocations/{running.shop.sent['sold out']}")
    page.get_by_role("link", name="Edit and rerun").click()
    page.get_by_label("Input").and_(page.locator("textarea")).wait_for()
    page.wait_for_function("() => document.querySelector('textarea').value.includes('5000')")
    assert page.get_by_label("Key", exact=True).input_value() == "teapot"


def test_saved_invocation_is_opened_again(visitor: Visitor, running: RunningShop) -> None:
    page = visitor.open(f"invocations/{running.shop.sent['bounced']}")
    page.get_by_role("button", name="Export").click()
    page.get_by_label("Include inputs and results").check()
    with page.expect_download() as download:
        page.get_by_role("dialog").get_by_role("button", name="Export").click()
    assert read_subject(download.value.path()).recording.has_begun  # as `perdure debug` reads it
    other = visitor.open("file")
    other.locator("input[type=file]").set_input_files(download.value.path())
    other.get_by_role("heading", level=1).filter(has_text="mailbox unavailable").wait_for()
    other.get_by_role("button", name="input").click()
    other.locator(".json-string", has_text="kim@bounced.example").wait_for()


def test_filter_is_completed_and_excludes(visitor: Visitor, running: RunningShop) -> None:
    page = visitor.open("invocations?key=anna")
    handlers = page.get_by_role("table", name="All").locator(".handler")
    handlers.get_by_text("transfer").first.click(modifiers=["Alt"])
    page.wait_for_url("**?key=anna&not_handler=transfer")
    handlers.get_by_text("transfer").first.wait_for(state="detached")
    handlers.get_by_text("receive").first.wait_for()
    field = page.get_by_role("combobox", name="Filter")
    field.fill("service:wal")
    page.get_by_role("option", name="service:Wallet").click()
    field.press_sequentially("hand")
    page.get_by_role("option", name="handler:").wait_for()
    field.press("ArrowDown")
    field.press("Enter")
    page.get_by_role("option", name="handler:transfer").click()
    field.press("Enter")
    page.wait_for_url("**?service=Wallet&handler=transfer")


def test_large_value_is_searched(visitor: Visitor, running: RunningShop) -> None:
    items = json.dumps([{"name": f"item {number}"} for number in range(200)])
    running.admin("POST", "services/Wallet/state", {"object_key": "x", "new_state": {"a": items}})
    page = visitor.open("objects/Wallet/x")
    page.get_by_label("Find in a").fill("item 177")
    page.get_by_text("[177].name").wait_for()


def test_stream_is_shown_while_it_is_written(visitor: Visitor, running: RunningShop) -> None:
    answer = running.shop.send("Assistant/answer/send", "Is it there?")
    page = visitor.open(f"invocations/{answer}")
    stream = page.get_by_role("region", name="Stream")
    stream.get_by_role("checkbox", name="Join as text").check()
    stream.get_by_text("You ask: Is it there?").wait_for()
    page.get_by_role("heading", level=1).filter(has_text="Succeeded after").wait_for()
    stream.get_by_text("It is on its way.").wait_for()
    page.reload()
    stream.get_by_text("It is on its way.").wait_for()


def test_schedule_is_made_and_run(visitor: Visitor, running: RunningShop) -> None:
    page = visitor.open("schedules")
    page.get_by_role("button", name="New schedule").click()
    page.get_by_label("Name").fill("rates/night")
    page.get_by_label("Target").fill("Reports/nightly")
    page.get_by_label("Input (JSON)").fill('"2026-12-23"')
    page.get_by_label("Time zone").fill("Europe/Nowhere")
    page.get_by_role("dialog").get_by_text("Nowhere").wait_for()
    page.get_by_label("Time zone").fill("Europe/Berlin")
    page.locator(".next-runs li").nth(9).wait_for()
    page.get_by_role("button", name="Create").click()
    page.get_by_role("heading", level=1).filter(has_text="rates/night runs in").wait_for()
    page.get_by_role("button", name="Run now").click()
    page.get_by_role("dialog").get_by_role("button", name="Run now").click()
    page.get_by_role("table", name="Runs").get_by_text("succeeded").wait_for()
    page.get_by_role("button", name="Pause").click()
    page.get_by_role("heading", level=1).filter(has_text="is paused").wait_for()
    page.get_by_role("button", name="Remove").click()
    page.get_by_role("dialog").get_by_role("button", name="Remove").click()
    page.get_by_role("table", name="Schedules").wait_for()
    assert page.get_by_role("link", name="rates/night").count() == 0
    # Browsers log a refused request, and the preview of an unknown time zone is one.
    refused = [fault for fault in visitor.faults if "schedule-preview" in fault]
    assert refused
    visitor.faults = [fault for fault in visitor.faults if fault not in refused]


def test_hook_is_made_tested_and_removed(visitor: Visitor, running: RunningShop) -> None:
    page = visitor.open("hooks")
    page.get_by_role("button", name="New hook").click()
    page.get_by_label("Name").fill("pager")
    page.get_by_label("URL or handler").fill("service://Reports/note")
    page.get_by_label("Limit to handlers").fill("Parcel/*, Stock/*")
    page.get_by_role("button", name="Save").click()
    hook = page.get_by_role("table", name="Hooks").get_by_role("row").filter(has_text="pager")
    hook.get_by_text("for Parcel/*, Stock/*").wait_for()
    hook.get_by_role("button", name="Test").click()
    hook.get_by_text("service://Reports/note completed successfully").wait_for()
    hook.get_by_role("button", name="Remove").click()
    page.get_by_role("dialog").get_by_role("button", name="Remove").click()
    hook.wait_for(state="detached")


def test_webhook_is_made(visitor: Visitor, running: RunningShop) -> None:
    page = visitor.open("hooks")
    page.get_by_role("button", name="New webhook").click()
    page.get_by_label("Name").fill("bank")
    page.get_by_label("Target").fill("service://Reports/note")
    page.get_by_label("Signature").select_option("none")
    page.get_by_role("button", name="Save").click()
    table = page.get_by_role("table", name="Webhooks")
    table.get_by_text("/perdure/webhooks/bank").wait_for()
    running.admin("DELETE", "perdure/webhooks/bank")


def test_pages_work_by_keyboard(visitor: Visitor, running: RunningShop) -> None:
    page = visitor.open("")
    page.keyboard.press("g")
    page.keyboard.press("i")
    page.get_by_role("table", name="All").wait_for()
    page.keyboard.press("j")
    page.keyboard.press("Enter")
    page.get_by_role("heading", name="Steps").wait_for()
    page.keyboard.press("Escape")
    page.get_by_role("table", name="All").wait_for()
    page.keyboard.press("j")
    page.keyboard.press("x")
    page.get_by_role("button", name="Bulk action on 1 selected").wait_for()
    page.keyboard.press("/")
    page.keyboard.type("Wallet")
    page.get_by_role("option", name="Wallet").first.wait_for()
    page.keyboard.press("Enter")
    page.get_by_role("heading", level=1, name="Wallet").wait_for()
    page = visitor.open("invocations?service=Stock&result=failed")
    page.get_by_role("table", name="All").wait_for()
    page.keyboard.press("]")
    page.locator("tr:has(.status.bad) a.target:focus").wait_for()
