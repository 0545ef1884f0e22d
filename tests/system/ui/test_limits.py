"""Rules and members of pools are changed on the page of limits."""

from tests.system.ui.conftest import Visitor
from tests.system.ui.running_shop import RunningShop


def test_limit_is_set_and_removed(visitor: Visitor, running: RunningShop) -> None:
    page = visitor.open("limits")
    page.get_by_role("button", name="New rule").click()
    page.get_by_label("Scope, scope/key, or @pool").fill("printer")
    page.get_by_label("Concurrency limit").fill("0")
    page.get_by_role("button", name="Save").click()
    rule = page.get_by_role("table", name="Rules").get_by_role("row").filter(has_text="printer")
    rule.wait_for()
    waiting = running.shop.send(
        "restate/scope/printer/send/Mails/confirm", {"customer": "a", "order": "1"}
    )
    use = (
        page.get_by_role("table", name="Active pools").get_by_role("row").filter(has_text="printer")
    )
    use.get_by_role("cell", name="0 of 0").wait_for()
    use.get_by_role("cell", name="a free slot").wait_for()
    rule.get_by_role("button", name="Remove").click()
    page.get_by_role("dialog").get_by_role("button", name="Remove").click()
    rule.wait_for(state="detached")
    opened = visitor.open(f"invocations/{waiting}")
    opened.get_by_text("Succeeded after").wait_for()
    opened.get_by_role("link", name="printer").wait_for()


def test_handlers_join_and_leave_a_shared_pool(visitor: Visitor, running: RunningShop) -> None:
    page = visitor.open("limits")
    page.get_by_role("button", name="New member").click()
    page.get_by_label("Handlers").fill("Mails/*")
    page.get_by_label("Shared pool").fill("@mail/{handler}")
    running.admin("PUT", "perdure/limits", {"pattern": "@mail", "concurrency": 0})
    page.get_by_role("button", name="Save").click()
    member = page.get_by_role("table", name="Members").get_by_role("row").filter(has_text="Mails")
    member.get_by_role("cell", name="@mail/{handler}").wait_for()
    running.shop.send("Mails/confirm/send", {"customer": "a", "order": "1"})
    use = (
        page.get_by_role("table", name="Active pools").get_by_role("row").filter(has_text="confirm")
    )
    use.get_by_role("cell", name="a free slot in @mail").wait_for()
    page.get_by_role("row").filter(has_text="0 of 0").wait_for()
    running.admin("DELETE", "perdure/limits?pattern=@mail")
    member.get_by_role("button", name="Remove").click()
    page.get_by_role("dialog").get_by_role("button", name="Remove").click()
    member.wait_for(state="detached")


def test_tenant_is_limited_and_found_by_its_id(visitor: Visitor, running: RunningShop) -> None:
    pool = "@post/ada@example.com"
    member = {"handlers": "Mails/*", "pool": "@post/{input:/customer}"}
    running.admin("PUT", "perdure/limits/members", member)
    page = visitor.open("limits")
    page.get_by_role("button", name="New rule").click()
    page.get_by_label("Scope, scope/key, or @pool").fill(pool)
    page.get_by_label("Concurrency limit").fill("0")
    page.get_by_role("button", name="Save").click()
    page.get_by_role("table", name="Rules").get_by_text(pool).wait_for()
    running.shop.send("Mails/confirm/send", {"customer": "ada@example.com", "order": "1"})
    page.get_by_label("Pool, rule, handler").fill(pool)
    pools = page.get_by_role("table", name="Active pools")
    pools.get_by_role("cell", name="@post", exact=True).wait_for(state="detached")
    pools.get_by_role("cell", name="0 of 0").wait_for()
    running.admin("DELETE", f"perdure/limits?pattern={pool}")
    running.admin("DELETE", "perdure/limits/members?handlers=Mails/*&pool=@post")
