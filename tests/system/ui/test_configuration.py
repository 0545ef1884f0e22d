"""The pages for schedules, limits and hooks change what they say they do, and nothing else."""

import socket

import pytest
from tests.support.polling import wait_for
from tests.system.ui.conftest import PICTURES, Visitor
from tests.system.ui.running_program import RunningProgram

pytestmark = pytest.mark.long

PROGRAM = """
from perdure import Pool, Service

billing = Service("Billing")

@billing.handler(schedule="0 2 1 1 * Europe/Berlin")
async def close() -> None: ...

@billing.handler
async def charge() -> None: ...

@billing.handler(pools=Pool("bank", concurrency=2))
async def refund() -> None: ...
"""
CHARGE = "service://Billing/charge"
MEMBERS = "perdure/limits/members"
NIGHTLY = {"call": "Billing/charge", "cron": "0 2 * * *", "zone": "Asia/Tokyo"}


@pytest.fixture(scope="module")
def node(chromium, tmp_path_factory):
    folder = tmp_path_factory.mktemp("configuration")
    (folder / "billing.py").write_text(PROGRAM)
    (folder / "secret").write_text("c2VjcmV0c2VjcmV0c2VjcmV0c2VjcmV0")
    node = RunningProgram(folder / "billing.py", folder, "")
    node.secret = f"file:{folder / 'secret'}"
    yield node
    node.stop()


@pytest.fixture
def visitor(contexts, browser, node):
    visitor = Visitor(contexts, browser, node)
    yield visitor
    # Browsers log every refused request.
    visitor.faults = [each for each in visitor.faults if "status of 4" not in each]
    visitor.close()


def fill(page, button, fields, row=None):
    """Opens a dialog with a button, fills in its fields and returns it."""
    scope = page.get_by_role("row").filter(has_text=row) if row else page
    scope.get_by_role("button", name=button).click()
    dialog = page.get_by_role("dialog")
    for label, value in fields.items():
        field = dialog.get_by_label(label).first
        (field.select_option if label == "Signature" else field.fill)(value)
    return dialog


def submit(dialog):
    dialog.locator("[type=submit]").click()


def save(dialog):
    submit(dialog)
    dialog.wait_for(state="detached")


def photograph(page, name):
    size = page.viewport_size
    page.screenshot(path=PICTURES / f"{name}.png")
    page.set_viewport_size({"width": 390, "height": 780})
    page.screenshot(path=PICTURES / f"{name}-phone.png")
    assert page.evaluate("document.documentElement.scrollWidth") <= 390
    page.set_viewport_size(size)


VIEW = ("Share current view", {"Name": "taken"})
DUPLICATES = {
    "schedule": (
        "schedules/taken",
        NIGHTLY,
        "schedules",
        "New schedule",
        {"Name": "taken", "Target": "Billing/close"},
    ),
    "hook": (
        "hooks/taken",
        {"to": CHARGE},
        "hooks",
        "New hook",
        {"Name": "taken", "URL or handler": "service://Billing/close"},
    ),
    "webhook": (
        "webhooks/taken",
        {"to": CHARGE, "verify": "none"},
        "hooks",
        "New webhook",
        {"Name": "taken", "Target": "service://Billing/close", "Signature": "none"},
    ),
    "rule": (
        "limits",
        {"pattern": "taken", "concurrency": 3},
        "limits",
        "New rule",
        {"Scope, scope/key": "taken"},
    ),
    "member": (
        "limits/members",
        {"handlers": "Billing/close", "pool": "@taken/a"},
        "limits",
        "New member",
        {"Handlers": "Billing/close", "Shared pool": "@taken"},
    ),
    "query": ("views/sql:%20taken", {"content": "select 1"}, "sql", *VIEW),
    "filter": ("views/invocations:%20taken", {"content": "key=a"}, "invocations", *VIEW),
}


@pytest.mark.parametrize("kind", DUPLICATES)
def test_duplicate_is_replaced_only_with_consent(visitor, node, kind):
    path, body, address, button, fields = DUPLICATES[kind]

    def stored():
        return node.admin("GET", f"perdure/{path.partition('/')[0]}")

    node.admin("PUT", "perdure/limits", {"pattern": "@taken"})
    node.admin("PUT", f"perdure/{path}", body)
    page = visitor.open(address)
    if kind == "filter":
        page.get_by_text("Shared filters").click()
    before = stored()
    dialog = fill(page, button, fields)
    submit(dialog)
    assert "already exists" in dialog.get_by_role("alert").inner_text()
    assert stored() == before
    photograph(page, f"duplicate-{kind}")
    dialog.locator("label", has_text="Replace").filter(has_text="taken").click()
    save(dialog)
    assert stored() != before


def test_consent_to_replace_is_for_one_name(visitor, node):
    for name in ("first", "second"):
        node.admin("PUT", f"perdure/hooks/{name}", {"to": CHARGE})
    dialog = fill(visitor.open("hooks"), "New hook", {"Name": "first", "URL or handler": CHARGE})
    submit(dialog)
    dialog.get_by_label("Replace the existing hook first").check()
    dialog.get_by_label("Name").fill("second")
    submit(dialog)
    dialog.get_by_text("hook 'second' already exists").wait_for()


def test_member_moves_to_another_pool(visitor, node):
    node.admin("PUT", MEMBERS, {"handlers": "Billing/ch*", "pool": "@old", "rank": 7})
    node.admin("PUT", "perdure/limits", {"pattern": "@new", "rank": 9})
    save(fill(visitor.open("limits"), "Edit", {"Shared pool": "@new"}, row="@old"))
    members = node.admin("GET", "perdure/limits")["members"]
    moved = [(each["pool"], each["rank"]) for each in members if each["handlers"] == "Billing/ch*"]
    assert moved == [("@new", 9)]


@pytest.mark.parametrize(
    ("address", "button", "fields", "problem"),
    [
        ("limits", "New rule", {"Scope, scope/key": "Billing"}, "not the service Billing"),
        ("limits", "New member", {"Handlers": "Biling/*", "Shared pool": "@a"}, "mean Billing/*?"),
        ("limits", "New member", {"Handlers": "Billing/*", "Shared pool": "@bnak"}, "mean @bank?"),
        (
            "hooks",
            "New hook",
            {"Name": "typo", "URL or handler": CHARGE, "Limit to": "Billing/charg"},
            "mean Billing/charge?",
        ),
    ],
)
def test_pattern_that_matches_nothing_needs_consent(visitor, address, button, fields, problem):
    page = visitor.open(address)
    dialog = fill(page, button, fields)
    submit(dialog)
    assert problem in dialog.get_by_role("alert").inner_text()
    dialog.get_by_label("anyway").check()
    save(dialog)
    page.get_by_role("cell").get_by_text(problem).wait_for()
    photograph(page, f"unmatched-{address}")


def test_rule_from_code_has_no_remove_button(visitor, node):
    row = visitor.open("limits").get_by_role("row").filter(has_text="from code")
    assert row.get_by_role("button").first.inner_text() == "Edit"
    assert row.get_by_role("button", name="Remove").count() == 0


@pytest.mark.parametrize(("kind", "body"), [("hook", {}), ("webhook", {"verify": "none"})])
def test_question_names_what_is_removed(visitor, node, kind, body):
    node.admin("PUT", f"perdure/{kind}s/old-{kind}", {"to": CHARGE, **body})
    dialog = fill(visitor.open("hooks"), "Remove", {}, row=f"old-{kind}")
    assert f"The {kind} old-{kind} " in dialog.inner_text()


def test_run_now_asks_and_enter_does_not_confirm(visitor, node):
    node.admin("PUT", "perdure/schedules/bills", NIGHTLY)
    page = visitor.open("schedules/bills")
    button, dialog = page.get_by_role("button", name="Run now"), page.get_by_role("dialog")
    assert not button.get_attribute("class")
    button.press("Enter")
    assert "bills will call Billing/charge" in dialog.inner_text()
    page.keyboard.press("Enter")
    dialog.wait_for(state="detached")
    page.get_by_role("button", name="Pause").click()
    page.get_by_role("heading", level=1).filter(has_text="is paused").wait_for()
    assert node.admin("GET", "perdure/schedules/bills")["runs"] == []
    assert "bills is paused" in fill(page, "Run now", {}).inner_text()
    save(dialog)
    page.get_by_role("table", name="Runs").get_by_text("succeeded").wait_for()


def test_backfill_lists_its_runs_and_includes_the_last_day(visitor, node):
    node.admin("PUT", "perdure/schedules/nightly", NIGHTLY)
    page = visitor.open("schedules/nightly")
    dialog = fill(page, "Backfill", {"From": "2026-01-05"})
    end = dialog.get_by_label("To", exact=True)
    end.fill("2026-01-04")
    dialog.get_by_text("ends before it starts").wait_for()
    dialog.get_by_label("From").fill("2999-01-01")
    end.fill("2999-01-02")
    dialog.get_by_text("in the future").wait_for()
    assert dialog.get_by_role("button", name="Start").is_disabled()
    dialog.get_by_label("From").fill("2026-01-05")
    end.fill("2026-01-05")
    dialog.get_by_text("2026-01-05 02:00:00").wait_for()
    assert node.admin("GET", "perdure/schedules/nightly")["runs"] == []
    save(dialog)
    page.get_by_role("row").filter(has_text="2026-01-05 02:00").get_by_text("succeeded").wait_for()

    dialog = fill(page, "Backfill", {"From": "2026-01-04"})
    end.fill("2026-01-06")
    dialog.get_by_text("skipped, because it has already run").wait_for()
    dialog.get_by_role("button", name="Start 2 runs").wait_for()
    photograph(page, "backfill")
    dialog.get_by_label("Force").check()
    with page.expect_request("**/backfill") as forced:
        dialog.get_by_role("button", name="Start 3 runs").click()
    assert forced.value.post_data_json["force"] is True


def test_next_runs_are_shown_in_one_labelled_zone(visitor, node):
    node.admin("PUT", "perdure/schedules/tokyo", NIGHTLY)
    page = visitor.open("schedules/tokyo")
    facts = page.get_by_role("complementary", name="Details")
    facts.get_by_text("Next runs (Asia/Tokyo)").wait_for()
    assert facts.get_by_role("listitem").first.inner_text().endswith("02:00:00")
    dialog = fill(page, "Edit", {})
    dialog.get_by_text("Next runs (Asia/Tokyo)").wait_for()
    assert dialog.get_by_role("listitem").first.inner_text().endswith("02:00")


def test_schedule_from_code_is_marked_and_overridden_only_with_consent(visitor, node):
    page = visitor.open("schedules")
    page.get_by_role("row").filter(has_text="from code").get_by_role("link").first.click()
    page.get_by_role("heading", level=1).filter(has_text="Billing/close").wait_for()
    page.get_by_role("button", name="Edit").wait_for()
    assert page.get_by_role("button", name="Remove").count() == 0

    dialog = fill(page, "Edit", {"Input": "", "Times": "0 3 1 1 *"})
    submit(dialog)
    assert node.admin("GET", "perdure/schedules/Billing%2Fclose")["is_from_code"]
    dialog.get_by_label("Override the code").check()
    save(dialog)
    page.get_by_text("overrides code").wait_for()
    photograph(page, "schedule-override")
    save(fill(page, "Restore from code", {}))
    page.get_by_text("from code", exact=True).wait_for()
    page.get_by_text("0 2 1 1 *").wait_for()


def test_disabled_hook_is_enabled_and_its_failure_is_shown(visitor, node):
    with socket.socket() as receiver:  # bound but not listening, so it refuses connections
        receiver.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{receiver.getsockname()[1]}/"
        hook = {"to": url, "events": ["completed"], "secrets": [node.secret], "disabled": True}
        node.admin("PUT", "perdure/hooks/pager", hook)
        page = visitor.open("hooks")
        dialog = fill(page, "Edit", {}, row="pager")
        dialog.get_by_label("Disabled").uncheck()
        save(dialog)
        stored = node.admin("GET", "perdure/hooks/pager")
        assert (stored["disabled"], stored["secrets"]) == (False, [node.secret])
        node.shop.send("Billing/charge/send", None)
        wait_for(lambda: str(node.admin("GET", "perdure/cluster")), lambda text: "pager" in text)
        page.reload()
        page.get_by_role("row").filter(has_text="pager").get_by_text("can't reach").wait_for()
        photograph(page, "failing-hook")
        node.admin("DELETE", "perdure/hooks/pager")


@pytest.mark.parametrize("scheme", ["github", "none"])
def test_webhook_changes_its_scheme(visitor, node, scheme):
    signing = {"verify": "hmac", "header": "x-sign", "id_header": "x-id", "secrets": [node.secret]}
    node.admin("PUT", "perdure/webhooks/bank", {"to": CHARGE, **signing})
    page = visitor.open("hooks")
    save(fill(page, "Edit", {}, row="bank"))
    assert node.admin("GET", "perdure/webhooks/bank")["id_header"] == "x-id"
    save(fill(page, "Edit", {"Signature": scheme}, row="bank"))
    assert node.admin("GET", "perdure/webhooks/bank")["verify"] == scheme
